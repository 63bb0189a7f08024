import type { GetQueueResponse, GetStatusResponse, WorkerTotals } from "@/api/schema";
import { formatCount } from "@/lib/format";
import styles from "./Cluster.module.css";
import { cpuUsage } from "./resources";

interface Props {
  status?: GetStatusResponse;
  workers?: WorkerTotals;
  queue?: GetQueueResponse;
}

/** The load of the cluster. A number whose source has not loaded is a dash. */
export function Tiles({ status, workers, queue }: Props) {
  const cpus = workers && cpuUsage(workers);
  return (
    <dl class={styles.tiles}>
      <Tile
        label="Workers ready"
        value={workers && (workers.readyCount ?? 0)}
        total={workers && (workers.workerCount ?? 0)}
      />
      <Tile label="CPUs reserved" value={cpus?.used} total={cpus?.total} />
      <Tile label="Running steps" value={status && (status.leaseCount ?? 0)} />
      <Tile label="Queued steps" value={queue && (queue.stepCount ?? 0)} />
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
