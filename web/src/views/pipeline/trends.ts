// The series of the Trends tab. The x of a point is the position of its run.

import type { AttemptMetrics, GetTimelineResponse, RunSummary } from "@/api/schema";
import type { Series } from "@/components/chart/types";
import { parseMetric } from "@/lib/format";
import { runDuration, stepDuration, stepState } from "@/lib/states";
import { stepNames } from "./columns";

/** The last values of one metric in one run, over all items of the maps around its step. */
export interface MetricSummary {
  title: string;
  isInMap: boolean;
  count: number;
  sum: number;
  min: number;
  max: number;
}

/** By title. */
export type RunMetrics = ReadonlyMap<string, MetricSummary>;

export function summariseMetrics(attempts: AttemptMetrics[]): RunMetrics {
  const summaries = new Map<string, MetricSummary>();
  for (const { step = "", metrics = [], status } of attempts) {
    // The last value of an attempt that has failed is not a result.
    if (status !== "ATTEMPT_STATUS_SUCCEEDED") continue;
    const pattern = step.replace(/\[\d+\]/g, "[*]");
    for (const { name, lastJson } of metrics) {
      const value = parseMetric(lastJson);
      if (value === undefined) continue;
      const title = `${name} in ${pattern}`;
      const { count = 0, sum = 0, min = value, max = value } = summaries.get(title) ?? {};
      summaries.set(title, {
        title,
        isInMap: pattern !== step,
        count: count + 1,
        sum: sum + value,
        min: Math.min(min, value),
        max: Math.max(max, value),
      });
    }
  }
  return summaries;
}

function series<T>(label: string, runs: T[], value: (run: T) => number | undefined): Series {
  return { label, points: runs.map((run, x) => [x, value(run) ?? null]) };
}

/** A chart for each metric, starting with those of the newest run. */
export function metricCharts(runs: (RunMetrics | undefined)[]) {
  const all = [...runs].reverse().flatMap((metrics) => [...(metrics?.values() ?? [])]);
  return [...new Map(all.map(({ title, isInMap }) => [title, isInMap]))].map(([title, isInMap]) => {
    const summaries = runs.map((metrics) => metrics?.get(title));
    const mean = series("mean of items", summaries, (it) => it && it.sum / it.count);
    const range = [
      series("highest", summaries, (it) => it?.max),
      series("lowest", summaries, (it) => it?.min),
    ];
    return { title, series: isInMap ? [mean, ...range] : [mean] };
  });
}

/** A retried run is a gap: its duration covers only the steps of its last retry. */
export const runDurations = (runs: RunSummary[]) =>
  series("duration", runs, (run) => (run.generation ? undefined : runDuration(run)));

/** The durations of the steps that ran and succeeded, slowest step first. */
export function stepDurations(runs: (GetTimelineResponse | null | undefined)[]): Series[] {
  const longest = ({ points }: Series) => Math.max(0, ...points.map(([, y]) => y ?? 0));
  return stepNames(runs)
    .map((name) =>
      series(name, runs, (run) => {
        const step = run?.rows?.find((it) => it.path === name);
        return step && stepState(step) === "done" ? stepDuration(step) : undefined;
      }),
    )
    .filter((it) => longest(it) > 0)
    .sort((a, b) => longest(b) - longest(a));
}
