import type { GetStatusResponse, QueuedSteps, WorkerSummary } from "@/api/schema";
import { formatCount } from "@/lib/format";
import styles from "./Cluster.module.css";
import { cpuUsage, sum } from "./resources";

interface Props {
  status?: GetStatusResponse;
  workers?: WorkerSummary[];
  queue?: QueuedSteps[];
}

/** The load of the cluster. A number whose source has not loaded is a dash. */
export function Tiles({ status, workers, queue }: Props) {
  const ready = workers?.filter((it) => it.status === "WORKER_STATUS_READY" && !it.draining);
  const cpus = workers && cpuUsage(workers.filter((it) => it.status !== "WORKER_STATUS_LOST"));
  return (
    <dl class={styles.tiles}>
      <Tile label="Workers ready" value={ready?.length} total={workers?.length} />
      <Tile label="CPUs in use" value={cpus?.used} total={cpus?.total} />
      <Tile label="Running steps" value={status && (status.leaseCount ?? 0)} />
      <Tile label="Queued steps" value={queue && sum(queue, (group) => group.stepCount)} />
      <Tile label="Live runs" value={status && (status.liveRunCount ?? 0)} />
    </dl>
  );
}

function Tile({ label, value, total }: { label: string; value?: number; total?: number }) {
  return (
    <div>
      <dt>{label}</dt>
      <dd>
        {value === undefined ? "–" : formatCount(value)}
        {total !== undefined && <small> of {formatCount(total)}</small>}
      </dd>
    </div>
  );
}
