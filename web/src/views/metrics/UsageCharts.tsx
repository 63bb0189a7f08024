import { useLiveRun } from "@/api/live-run";
import { useLoad } from "@/api/queries";
import { Chart, ChartGrid } from "@/components/chart";
import { formatDuration, formatSize } from "@/lib/format";
import { isLive } from "@/lib/states";
import styles from "./Metrics.module.css";
import { toCharts } from "./series";
import { MAX_POINTS, readAttempts } from "./use-metrics";

const TITLES: Record<string, string> = {
  cpus: "CPUs in use",
  memory_bytes: "Memory in use",
  gpu_percent: "GPU utilization (%)",
  gpu_memory_bytes: "GPU memory in use",
};

/** The CPUs, the memory and the GPUs of a task over time, with a line for each rank. */
export function useUsageCurves(path: string, attempt: number | undefined, enabled: boolean) {
  const { runId, summary } = useLiveRun();
  const request = { runId, path, attempt, usage: true, includeSeries: true, maxPoints: MAX_POINTS };
  const load = async (signal: AbortSignal) => toCharts(await readAttempts(request, signal));
  const options = { enabled, poll: isLive(summary), follow: runId };
  return useLoad(["usage", request], load, options).data ?? [];
}

export function UsageCharts({ curves }: { curves: ReturnType<typeof useUsageCurves> }) {
  return (
    <div class={styles.charts}>
      <ChartGrid>
        {curves.map(({ name, series }) => (
          <Chart
            key={name}
            title={TITLES[name] ?? name}
            series={series}
            xLabel="after"
            formatX={(seconds) => formatDuration(seconds * 1000)}
            formatY={name.endsWith("_bytes") ? formatSize : undefined}
            fromZero
          />
        ))}
      </ChartGrid>
    </div>
  );
}
