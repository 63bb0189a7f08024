import { stream } from "@/api/client";
import { useLiveRun } from "@/api/live-run";
import { useLoad } from "@/api/queries";
import type { AttemptMetrics, GetMetricsRequest } from "@/api/schema";
import { type Curves, fitsCharts, selectForCharts, toCharts } from "./series";

export const MAX_ATTEMPTS = 2000;
export const MAX_POINTS = 300;

export interface LoadedMetrics {
  /** The last values of the first attempts. */
  attempts: AttemptMetrics[];
  hasAllAttempts: boolean;
  charts: Curves[];
  hasAllSeries: boolean;
}

/** Stops after one attempt more than the limit. */
export async function readAttempts(
  request: GetMetricsRequest,
  signal: AbortSignal,
): Promise<AttemptMetrics[]> {
  const all: AttemptMetrics[] = [];
  for await (const { attempts = [] } of stream("RunService/GetMetrics", request, signal)) {
    all.push(...attempts);
    if (all.length > MAX_ATTEMPTS) break;
  }
  return all;
}

/** Series are read from the logs, so the cheap last values decide which of them are requested. */
async function load(request: GetMetricsRequest, signal: AbortSignal): Promise<LoadedMetrics> {
  const all = await readAttempts(request, signal);
  const attempts = all.slice(0, MAX_ATTEMPTS);
  const hasAllAttempts = all.length === attempts.length;
  const selected = selectForCharts(attempts);
  const isWhole = hasAllAttempts && selected.length > 0 && selected.length === attempts.length;
  const withSeries = [];
  for (const path of isWhole ? [request.path] : selected.map(({ step }) => step)) {
    const series = { ...request, path, includeSeries: true, maxPoints: MAX_POINTS };
    withSeries.push(...(await readAttempts(series, signal)));
  }
  const charts = toCharts(withSeries);
  return { attempts, hasAllAttempts, charts, hasAllSeries: fitsCharts(attempts) };
}

export function useMetrics(path: string, attempt?: number) {
  const { runId } = useLiveRun();
  const request = { runId, path, attempt };
  return useLoad(["metrics", request], (signal) => load(request, signal), { follow: runId });
}
