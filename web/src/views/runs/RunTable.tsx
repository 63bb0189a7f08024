import { Tag as TagIcon } from "lucide-preact";
import type { RunSummary } from "@/api/schema";
import { CountsBar, StatusIcon, Tag } from "@/components/Status";
import { Table } from "@/components/Table";
import { RunDuration, Time } from "@/components/Time";
import { classes } from "@/lib/classes";
import { urls } from "@/lib/router";
import { formatTrigger, startedAt, stateOf } from "@/lib/states";
import { ParameterChips } from "./ParameterChips";
import styles from "./RunTable.module.css";
import type { Row } from "./rows";
import { useSelection } from "./selection";

interface Columns {
  hasPipeline: boolean;
  hasTrigger: boolean;
}

export function RunTable({ rows, hasPipeline }: { rows: Row[]; hasPipeline: boolean }) {
  const hasTrigger = rows.some(({ run }) => describeOrigin(run));
  return (
    <Table label="Runs" stacked>
      <thead>
        <tr>
          <th scope="col" class={styles.select}>
            <span class="visually-hidden">Compare</span>
          </th>
          <th scope="col">Run</th>
          {hasPipeline && <th scope="col">Pipeline</th>}
          {hasTrigger && <th scope="col">Trigger</th>}
          <th scope="col">Parameters</th>
          <th scope="col">Steps</th>
          <th scope="col" data-numeric>
            Duration
          </th>
          <th scope="col" data-numeric>
            Started
          </th>
        </tr>
      </thead>
      <tbody>
        {rows.map((row) => (
          <RunRow key={row.run.runId} {...row} hasPipeline={hasPipeline} hasTrigger={hasTrigger} />
        ))}
      </tbody>
    </Table>
  );
}

/** `backfill · v2 · retried`. */
const describeOrigin = (run: RunSummary) =>
  [formatTrigger(run), run.version && `v${run.version}`, run.generation && "retried"]
    .filter(Boolean)
    .join(" · ");

function RunRow({ run, parameters, varyingCount, hasPipeline, hasTrigger }: Row & Columns) {
  const { runId = "" } = run;
  const selection = useSelection();
  return (
    <tr class={styles.row}>
      <td class={styles.select}>
        <input
          type="checkbox"
          aria-label={`Compare ${runId}`}
          title="Select two runs to compare them"
          checked={selection.ids.includes(runId)}
          onChange={() => selection.toggle(runId)}
        />
      </td>
      <th scope="row" class={styles.run}>
        <div>
          <StatusIcon state={stateOf(run.state)} />
          <a class="name truncate" href={urls.run(runId)}>
            {runId}
          </a>
          {run.tag && (
            <Tag tone="accent" icon={TagIcon}>
              {run.tag}
            </Tag>
          )}
        </div>
      </th>
      {hasPipeline && (
        <td class={styles.pipeline}>
          <a class="truncate" href={urls.pipeline(run.pipeline)}>
            {run.pipeline}
          </a>
        </td>
      )}
      {hasTrigger && <td class={classes("muted", styles.origin)}>{describeOrigin(run)}</td>}
      <td class={styles.parameters}>
        <ParameterChips parameters={parameters} varyingCount={varyingCount} />
      </td>
      <td class={styles.steps}>
        <CountsBar counts={run.counts} />
      </td>
      <td class={styles.duration} data-numeric>
        <RunDuration run={run} />
      </td>
      <td class={classes("muted", styles.started)} data-numeric>
        <Time time={startedAt(run)} />
      </td>
    </tr>
  );
}
