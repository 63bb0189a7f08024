import { Zap } from "lucide-preact";
import type { LineageItem, LineageStep } from "@/api/schema";
import { Commit } from "@/components/Commit";
import { Card } from "@/components/Page";
import { Tag } from "@/components/Status";
import { Pager, Table } from "@/components/Table";
import { formatCount, plural } from "@/lib/format";
import { usePage } from "@/lib/paging";
import { urls } from "@/lib/router";
import { describeValue } from "@/lib/values";
import { referenceOf } from "./graph";
import { countByKind, describeSize, kindOf, lineageUrl, parseReference } from "./items";
import styles from "./StepTable.module.css";

const PAGE_SIZE = 10;
const MAX_UNFOLDED_ITEMS = 5;

export function StepTable({ steps }: { steps: LineageStep[] }) {
  const { rows, pager } = usePage("offset", steps, PAGE_SIZE);
  return (
    <Card title="Steps" note={formatCount(steps.length)} flush>
      <Table label="Inputs and outputs of each step">
        <thead>
          <tr>
            <th scope="col">Step</th>
            <th scope="col">Inputs</th>
            <th scope="col">Outputs</th>
          </tr>
        </thead>
        <tbody>
          {rows.map((step) => (
            <tr key={referenceOf(step)} class={styles.row}>
              <th scope="row">
                <StepHeading {...step} />
              </th>
              <td>
                <Items items={step.inputs} />
                {step.omittedItemCount && (
                  <p class="muted">{plural(step.omittedItemCount, "more item")} not listed</p>
                )}
              </td>
              <td>
                <Items items={step.outputs} runId={step.runId} />
              </td>
            </tr>
          ))}
        </tbody>
      </Table>
      <Pager {...pager} />
    </Card>
  );
}

function StepHeading({ runId, step, commit, uncommittedChanges, cachedFrom, traced }: LineageStep) {
  return (
    <>
      <div class="row">
        <a class="name" href={urls.step(runId, step)}>
          {step ?? "Parameters"}
        </a>
        {cachedFrom && (
          <Tag tone="cached" icon={Zap} title={`Computed by ${cachedFrom}`}>
            cached
          </Tag>
        )}
        {step && !traced && (
          <Tag title="Only its parameters and artifacts are known">not traced</Tag>
        )}
      </div>
      <div class="row muted">
        {runId}
        <Commit commit={commit} dirty={uncommittedChanges} />
      </div>
    </>
  );
}

interface ItemsProps {
  items?: LineageItem[];
  /** For outputs: the run that produced them. */
  runId?: string;
}

/** Files and what came from other steps, with the rest folded away. */
function Items({ items = [], runId }: ItemsProps) {
  if (items.length === 0) return <span class="muted">None recorded</span>;
  const files = items.filter(({ artifact }) => artifact);
  const primary = files.length > 0 ? files : items.filter(({ producers }) => runId ?? producers);
  const shown = primary.slice(0, MAX_UNFOLDED_ITEMS);
  const folded = items.filter((item) => !shown.includes(item));
  return (
    <>
      {shown.length > 0 && <ItemList items={shown} runId={runId} />}
      {folded.length > 0 && (
        <details>
          <summary>{countByKind(folded)}</summary>
          <ItemList items={folded} runId={runId} />
        </details>
      )}
    </>
  );
}

const ItemList = ({ items = [], runId }: ItemsProps) => (
  <ul class={styles.items}>
    {items.map((item, index) => (
      <Item key={index} item={item} runId={runId} />
    ))}
  </ul>
);

function Item({ item, runId }: { item: LineageItem; runId?: string }) {
  const { name = "./", artifact, value = "", producers = [] } = item;
  const { icon: Icon, noun } = kindOf(item);
  const producer = producers[0] ? parseReference(producers[0]) : undefined;
  const origin = producer && `from ${producer.path}${producers.length > 1 ? " and others" : ""}`;
  const detail = origin ?? (artifact ? describeSize(artifact) : describeValue(value));
  return (
    <li title={`${name}\n${detail}`}>
      <Icon role="img" aria-label={noun} />
      {artifact?.sha256 ? (
        <a class="truncate" href={lineageUrl(item, runId ?? producer?.runId)}>
          {name}
        </a>
      ) : (
        <span class="truncate">{name}</span>
      )}
      <span class="truncate muted">{detail}</span>
    </li>
  );
}
