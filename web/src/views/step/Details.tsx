import { SlidersHorizontal } from "lucide-preact";
import type { CodeIdentity } from "@/api/schema";
import { CopyButton } from "@/components/Button";
import { Code } from "@/components/Code";
import { Commit } from "@/components/Commit";
import { EmptyState, Message } from "@/components/Feedback";
import { Card, type Fact, Facts } from "@/components/Page";
import { Values } from "@/components/Values";
import { capitalize } from "@/lib/format";
import { visibleMetrics, visibleValues } from "@/lib/values";
import { AttemptTable, RankTable } from "./Attempts";
import { Environment } from "./Environment";
import styles from "./Step.module.css";
import { attemptsOf, lastAttemptNote, type Step, tabsOf } from "./step";

export function Details({ step }: { step: Step }) {
  const { cache, code, environment, row } = step;
  const attempts = attemptsOf(step);
  const note = lastAttemptNote(step);
  const hasOutputsTab = tabsOf(step).includes("data");
  const outputs = [...visibleValues(row?.outputs), ...visibleMetrics(row)];
  return (
    <div class="stack">
      {attempts.length > 0 && <AttemptTable attempts={attempts} />}
      <RankTable attempt={attempts.at(-1)} />
      <div class="columns">
        <div class="stack">
          <Definition step={step} />
          {cache?.reasons && <CacheReasons reasons={cache.reasons} />}
          {!hasOutputsTab && (outputs.length > 0 || row?.artifacts) && (
            <Card title="Outputs">
              <Values values={outputs} artifacts={row?.artifacts} />
            </Card>
          )}
        </div>
        {(code || environment) && (
          <div class="stack">
            {code && <CodeVersion code={code} note={note} />}
            {environment && <Environment environment={environment} note={note} />}
          </div>
        )}
      </div>
    </div>
  );
}

function Definition({ step: { kind, command, settings = [] } }: { step: Step }) {
  const isScript = kind !== "STEP_KIND_PYTHON" && kind !== "STEP_KIND_NOTEBOOK";
  const facts = settings.map(({ name = "", value }): Fact => [name, value]);
  return (
    <Card title={command ? "Command" : "Settings"} flush>
      {command && <Code text={command} language={isScript ? "bash" : undefined} />}
      {facts.length > 0 && (
        <div class={styles.section}>
          {command && <h3>Settings</h3>}
          <Facts facts={facts} code />
        </div>
      )}
      {!command && facts.length === 0 && (
        <EmptyState icon={SlidersHorizontal} title="This step has no settings" />
      )}
    </Card>
  );
}

const CacheReasons = ({ reasons }: { reasons: string[] }) => (
  <Card title="Why the cache missed">
    <ul class={styles.reasons}>
      {reasons.map((reason) => (
        <li key={reason}>
          <Message text={capitalize(reason)} />
        </li>
      ))}
    </ul>
  </Card>
);

function CodeVersion({ code, note }: { code: CodeIdentity; note?: string }) {
  const { identifier, dependable, url, message = "" } = code;
  const commit = identifier && (
    <span class="row">
      <Commit commit={identifier} dirty={!dependable} repository={url} />
      <CopyButton text={identifier} label="Copy the hash of the commit" />
    </span>
  );
  return (
    <Card title="Code version" note={note}>
      <Facts
        facts={[
          ["Commit", commit || "None"],
          ["Repository", url],
          [identifier ? "Changes" : "Reason", message && <Message text={capitalize(message)} />],
        ]}
      />
    </Card>
  );
}
