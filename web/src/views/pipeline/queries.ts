// The reads of the pipeline view.

import { call, isNotFound } from "@/api/client";
import { queryClient, useCan, useLoad } from "@/api/queries";
import type { PipelineRun, RunSummary } from "@/api/schema";
import { mapConcurrently } from "@/lib/async";
import { parseTime } from "@/lib/format";
import { startedAt } from "@/lib/states";

const RUNS_PER_PAGE = 30;
const MAX_STEPS = 200;
/** Leaves some of the browser's six connections to other queries. */
const MAX_CONCURRENT_CALLS = 3;

function nullIfNotFound(error: unknown) {
  if (isNotFound(error)) return null;
  throw error;
}

/** A deployed pipeline with a range of its partitions, of one key or all; null if it is not deployed. */
export function useDeployment(name: string, partitions?: string, key?: string) {
  const request = { name, partitions, dimensionKeys: key ? [key] : undefined, includeSpans: true };
  const isOffered = useCan("PipelineService/GetPipeline");
  const load = async (signal: AbortSignal) =>
    isOffered ? call("PipelineService/GetPipeline", request, signal).catch(nullIfNotFound) : null;
  return useLoad(["deployment", request], load, { poll: isOffered, keepPrevious: true });
}

/** One page of the runs of a pipeline, oldest first. */
export function useRunPage(pipeline: string, firstToken = "") {
  const load = async (signal: AbortSignal) => {
    const runs = new Map<string | undefined, RunSummary>();
    let pageToken = firstToken;
    do {
      const request = { pipeline, pageToken, pageSize: RUNS_PER_PAGE - runs.size };
      const page = await call("RunService/ListRuns", request, signal);
      for (const run of page.runs ?? []) runs.set(run.runId, run);
      pageToken = page.nextPageToken ?? "";
    } while (pageToken && runs.size < RUNS_PER_PAGE);
    const start = (run: RunSummary) => parseTime(startedAt(run)) ?? 0;
    return {
      runs: [...runs.values()].sort((a, b) => start(a) - start(b)),
      olderToken: pageToken,
    };
  };
  return useLoad(["run page", pipeline, firstToken], load, { poll: true, keepPrevious: true });
}

/**
 * Loads something for each run, by run id. A generation that has ended never changes, so it is
 * loaded only once. The result for a run that was removed is null.
 */
export function useEachRun<T>(
  subject: string,
  runs: (PipelineRun | RunSummary)[],
  load: (runId: string, signal: AbortSignal) => Promise<T>,
) {
  const generations = runs.map(({ runId = "", submitTime, status }) => ({
    runId,
    submitTime,
    status,
  }));
  const isUnfinished = ({ status }: PipelineRun) => status === "RUN_STATUS_RUNNING";
  const loadAll = async (signal: AbortSignal) => {
    const entries = await mapConcurrently(generations, MAX_CONCURRENT_CALLS, async (generation) => {
      signal.throwIfAborted();
      const result = await queryClient.fetchQuery({
        queryKey: [subject, generation],
        queryFn: (query) => load(generation.runId, query.signal).catch(nullIfNotFound),
        staleTime: isUnfinished(generation) ? 0 : "static",
      });
      return [generation.runId, result] as const;
    });
    return new Map(entries);
  };
  const options = { poll: generations.some(isUnfinished), keepPrevious: true };
  return useLoad([`${subject} of runs`, generations], loadAll, options);
}

/** The summary and the top-level steps of each run. */
export const useTimelinesOfRuns = (runs: (PipelineRun | RunSummary)[]) =>
  useEachRun("timeline", runs, (runId, signal) =>
    call("DiagramService/GetTimeline", { runId, pageSize: MAX_STEPS }, signal),
  );
