import type { PipelineOverview, PipelineSummary, RunSummary } from "@/api/schema";
import { PartitionTags } from "@/components/PartitionTags";
import { StatusBadge, StatusIcon } from "@/components/Status";
import { Time } from "@/components/Time";
import { capitalize } from "@/lib/format";
import { urls } from "@/lib/router";
import { STATES, startedAt, stateOf } from "@/lib/states";
import { describeTriggers } from "@/lib/triggers";
import { PauseSwitch } from "@/views/pipeline/PauseSwitch";
import { StartRunButton } from "@/views/pipeline/StartRunButton";
import styles from "./Pipelines.module.css";
import { ResultStrip } from "./ResultStrip";

interface Props {
  pipeline: PipelineOverview;
  /** Only a cluster has deployments, and so triggers and controls. */
  isCluster: boolean;
}

export function PipelineRow({ pipeline: { name = "", deployment, runs = [] }, isCluster }: Props) {
  const counts = deployment?.partitionCounts;
  const isResultStale = deployment?.resultState === "PARTITION_STATE_STALE";
  return (
    <tr class={styles.row}>
      <th scope="row" class={styles.name}>
        <div>
          <a class="name" href={urls.pipeline(name)} title={name}>
            {name}
          </a>
        </div>
        {deployment?.description && (
          <div class="muted" title={deployment.description}>
            {deployment.description}
          </div>
        )}
      </th>
      <td class={styles.results}>
        <ResultStrip pipeline={name} runs={runs} />
      </td>
      <td class={styles.last}>
        {/* The latest run says nothing about the other partitions. */}
        {counts ? (
          <div class={styles.counts}>
            <PartitionTags counts={counts} />
          </div>
        ) : (
          <LastRun run={runs[0]} />
        )}
        {/* The last run may be one that does not count, or that has not ended. */}
        {isResultStale && runs[0]?.state !== "RUN_STATE_STALE" && <StatusBadge state="stale" />}
      </td>
      {isCluster && (
        <>
          <td class={styles.triggers}>
            {deployment ? (
              <Triggers deployment={deployment} />
            ) : (
              <div class="muted">Not deployed</div>
            )}
          </td>
          <td class={styles.controls}>
            {deployment && (
              <div>
                <PauseSwitch pipeline={deployment} />
                <StartRunButton name={name} small />
              </div>
            )}
          </td>
        </>
      )}
    </tr>
  );
}

function LastRun({ run }: { run?: RunSummary }) {
  if (!run) return <span class="muted">No runs yet</span>;
  const state = stateOf(run.state);
  return (
    <a href={urls.run(run.runId)} title={run.runId}>
      <StatusIcon state={state} />
      <span aria-hidden>{capitalize(STATES[state].label)}</span>
      <Time time={startedAt(run)} />
    </a>
  );
}

function Triggers({ deployment }: { deployment: PipelineSummary }) {
  const { pausedBy, nextRunTime } = deployment;
  const triggers = describeTriggers(deployment);
  return (
    <>
      <div title={triggers}>{triggers}</div>
      {pausedBy && <div class={styles.paused}>Paused by {pausedBy}</div>}
      {nextRunTime && (
        <div class="muted">
          Next run <Time time={nextRunTime} />
        </div>
      )}
    </>
  );
}
