import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";
import { useLiveRun } from "@/api/live-run";
import type { LineageItem, LineageItemKind, NamedValue } from "@/api/schema";
import { Button } from "@/components/Button";
import { Card } from "@/components/Page";
import { TableFooter } from "@/components/Table";
import { Value } from "@/components/Values";
import { classes } from "@/lib/classes";
import { formatCount, plural } from "@/lib/format";
import { urls } from "@/lib/router";
import { describeArtifact, visibleMetrics, visibleOutputs, visibleValues } from "@/lib/values";
import { describeSize, lineageUrl, parseReference } from "@/views/lineage/items";
import styles from "./Step.module.css";
import { attemptsOf, lastAttemptNote, type Step } from "./step";

const FOLDED_ROWS = 8;

const INPUT_GROUPS: [title: string, kind: LineageItemKind][] = [
  ["Parameters", "LINEAGE_ITEM_KIND_VALUE"],
  ["Data", "LINEAGE_ITEM_KIND_DATA"],
  ["Artifacts", "LINEAGE_ITEM_KIND_ARTIFACT"],
  ["Project files", "LINEAGE_ITEM_KIND_PROJECT_FILE"],
  ["External files", "LINEAGE_ITEM_KIND_EXTERNAL_FILE"],
  ["Credential files", "LINEAGE_ITEM_KIND_CREDENTIAL_FILE"],
  ["Network", "LINEAGE_ITEM_KIND_NETWORK"],
  ["Packages", "LINEAGE_ITEM_KIND_PACKAGE"],
  ["System", "LINEAGE_ITEM_KIND_SYSTEM"],
];

export const InputsAndOutputs = ({ step }: { step: Step }) => (
  <div class="columns">
    <Inputs step={step} />
    <Outputs step={step} />
  </div>
);

function Inputs({ step }: { step: Step }) {
  const { inputs = [], omittedInputCount, traced } = step;
  const attempt = attemptsOf(step).at(-1);
  const hasEnded = attempt && attempt.status !== "ATTEMPT_STATUS_RUNNING";
  // Unlike the inputs, the parameters of the attempt are not truncated.
  const parameters = new Map(attempt?.parameters?.map(({ name, json }) => [name, json]));
  // The inputs have the names outside the step, which `with` can change.
  const renamed = visibleValues(attempt?.parameters).filter(
    ({ name }) => !inputs.some((input) => input.name === name),
  );
  return (
    <Card title="Inputs" note={lastAttemptNote(step)} flush>
      <Group title="Arguments" items={renamed}>
        {valueRow}
      </Group>
      {INPUT_GROUPS.map(([title, kind]) => (
        <Group key={kind} title={title} items={inputs.filter((input) => input.kind === kind)}>
          {(input) => <Input input={input} json={parameters.get(input.name)} />}
        </Group>
      ))}
      {inputs.length + renamed.length === 0 && <None />}
      {omittedInputCount && (
        <TableFooter>{plural(omittedInputCount, "more input")} not listed</TableFooter>
      )}
      {!traced && (
        <TableFooter>
          {hasEnded ? (
            <p>
              This step was not traced, so only its parameters and artifacts are known. Set{" "}
              <code>trace: true</code> to record the files that it reads.
            </p>
          ) : (
            "All inputs are known once the step has run."
          )}
        </TableFooter>
      )}
    </Card>
  );
}

function Input({ input, json }: { input: LineageItem; json?: string }) {
  const { runId } = useLiveRun();
  const { kind, name = "./", artifact, value, producers = [] } = input;
  const producer = producers[0] ? parseReference(producers[0]) : undefined;
  const known = json ?? value;
  const isStored = kind === "LINEAGE_ITEM_KIND_ARTIFACT" && producer;
  return (
    <li>
      <code>
        {isStored ? <a href={artifactUrl(producer.runId, producer.path, name)}>{name}</a> : name}
      </code>
      {kind === "LINEAGE_ITEM_KIND_VALUE" ? (
        <span>{known !== undefined && <Value json={known} />}</span>
      ) : (
        <span class="muted">{artifact ? describeSize(artifact) : value}</span>
      )}
      <span class={styles.links}>
        {producer && (
          <a href={urls.step(producer.runId, producer.path)} title={producers.join("\n")}>
            from {producer.runId === runId ? producer.path || "the run" : producers[0]}
            {producers.length > 1 && " and others"}
          </a>
        )}
        {artifact?.sha256 && <LineageLink name={name} href={lineageUrl(input, producer?.runId)} />}
      </span>
    </li>
  );
}

function Outputs({ step: { row = {} } }: { step: Step }) {
  const { runId } = useLiveRun();
  const outputs = visibleOutputs(row.outputs);
  const metrics = visibleMetrics(row);
  const artifacts = (row.artifacts ?? []).map(describeArtifact);
  return (
    <Card title="Outputs" flush>
      <Group title="Values" items={outputs}>
        {valueRow}
      </Group>
      <Group title="Metrics" items={metrics}>
        {valueRow}
      </Group>
      <Group title="Artifacts" items={artifacts}>
        {({ name, path, size, sha256 }) => (
          <li>
            <code>
              <a href={artifactUrl(runId, row.path, path)}>{name}</a>
            </code>
            <span class="muted">{size}</span>
            <LineageLink name={name} href={urls.lineage(sha256, { run: runId, path })} />
          </li>
        )}
      </Group>
      {outputs.length + metrics.length + artifacts.length === 0 && <None />}
    </Card>
  );
}

const valueRow = ({ name, json = "null" }: NamedValue) => (
  <li>
    <code>{name}</code>
    <span>
      <Value json={json} />
    </span>
  </li>
);

const None = () => <p class={classes("muted small", styles.section)}>None</p>;

const artifactUrl = (runId: string, step: string | undefined, file: string) =>
  urls.step(runId, step, { tab: "artifacts", file });

const LineageLink = ({ name, href }: { name: string; href: string }) => (
  <a href={href} aria-label={`Lineage of ${name}`}>
    lineage
  </a>
);

interface GroupProps<T> {
  title: string;
  items: T[];
  children: (item: T) => ComponentChildren;
}

function Group<T>({ title, items, children: renderItem }: GroupProps<T>) {
  const [isOpen, setOpen] = useState(false);
  if (items.length === 0) return null;
  return (
    <div class={styles.section}>
      <h3>{title}</h3>
      <ul class={styles.items}>{(isOpen ? items : items.slice(0, FOLDED_ROWS)).map(renderItem)}</ul>
      {items.length > FOLDED_ROWS && (
        <div class={styles.more}>
          <Button small expanded={isOpen} onClick={() => setOpen(!isOpen)}>
            {isOpen ? "Show fewer" : `Show all ${formatCount(items.length)}`}
          </Button>
        </div>
      )}
    </div>
  );
}
