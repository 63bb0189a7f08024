// Keeps the views of one run up to date.

import { createContext } from "preact";
import { useContext, useEffect, useMemo, useState } from "preact/hooks";
import { sleep } from "@/lib/async";
import { usePageVisible } from "@/lib/hooks";
import { isLive, type State, type StepStatus, stepState } from "@/lib/states";
import { stream } from "./client";
import { queryClient, useCall } from "./queries";
import type { NodeStatus, RunSummary } from "./schema";

/** The first change is loaded at once, and later ones at most this often. */
const MIN_REFRESH_MS = 100;
/** No event reports a metric, or that a worker has started a step from its queue. */
const MAX_REFRESH_MS = 1000;
const RECONNECT_DELAY_MS = 1000;

export interface LiveRun {
  runId: string;
  summary: RunSummary;
  /** The state to display for a step, including changes that no query has loaded yet. */
  stepState(step: StepStatus): State;
}

export const LiveRunContext = createContext<LiveRun | undefined>(undefined);

/** The run on display. Queries with `follow: runId` are repeated whenever it changes. */
export function useLiveRun(): LiveRun {
  const run = useContext(LiveRunContext);
  if (!run) throw new Error("useLiveRun needs a LiveRunContext");
  return run;
}

type Changes = ReadonlyMap<string, NodeStatus | undefined>;
const NO_CHANGES: Changes = new Map();

/** Follows a run, and returns the value for `LiveRunContext`. */
export function useFollowedRun(runId: string) {
  // Polling finds out that an ended run was retried or resumed, which no stream reports.
  const progress = useCall(
    "RunService/GetProgress",
    { runId, maxSteps: 1 },
    { poll: true, follow: runId },
  );
  const summary = progress.data?.summary;
  const [changes, setChanges] = useState(NO_CHANGES);
  const isVisible = usePageVisible();
  const isWatched = isVisible && summary !== undefined && isLive(summary);
  const phase = summary && `${summary.generation} ${isLive(summary)}`;

  useEffect(() => {
    if (!phase) return;
    const controller = new AbortController();
    if (isWatched) follow(runId, setChanges, controller.signal).catch(() => {});
    return () => {
      controller.abort();
      // Responses that are in flight may predate the end of this phase.
      refresh(runId, { cancelRefetch: true });
      setChanges(NO_CHANGES);
    };
  }, [runId, phase, isWatched]);

  const run = useMemo((): LiveRun | undefined => {
    if (!summary) return undefined;
    const currentState = (step: StepStatus) =>
      stepState({ ...step, status: changes.get(step.path ?? "") ?? step.status }, summary);
    return { runId, summary, stepState: currentState };
  }, [runId, summary, changes]);
  return { progress, run };
}

const refresh = (runId: string, options: { cancelRefetch: boolean }) =>
  queryClient.invalidateQueries({ predicate: ({ meta }) => meta?.follow === runId }, options);

/** Reloads after each change. A broken stream loses nothing, since the next reload covers the gap. */
async function follow(runId: string, onChanges: (changes: Changes) => void, signal: AbortSignal) {
  // The changes that the running reload covers, and those that have arrived since it started.
  let [loading, arrived] = [new Map(NO_CHANGES), new Map(NO_CHANGES)];
  let isStale = false;
  let wake = () => {};
  let isPublishing = false;
  const publish = () => {
    if (isPublishing) return;
    isPublishing = true;
    requestAnimationFrame(() => {
      isPublishing = false;
      if (!signal.aborted) onChanges(new Map([...loading, ...arrived]));
    });
  };

  const watch = async () => {
    for (;;) {
      try {
        const changes = stream("RunService/WatchRun", { runId, allChanges: true }, signal);
        for await (const { step } of changes) {
          if (step?.path) {
            arrived.set(step.path, step.status);
            publish();
          }
          isStale = true;
          wake();
        }
      } catch {
        // The queries of the run report the same error.
      }
      await sleep(RECONNECT_DELAY_MS, signal);
    }
  };

  const reload = async () => {
    let previousMs = 0;
    for (;;) {
      if (!isStale) {
        const changed = new Promise<void>((resolve) => {
          wake = resolve;
        });
        await Promise.race([changed, sleep(MAX_REFRESH_MS, signal)]);
      }
      [loading, arrived, isStale] = [arrived, new Map(), false];
      const start = performance.now();
      await refresh(runId, { cancelRefetch: true });
      if (loading.size > 0) publish();
      loading = new Map();
      // Large runs are reloaded less often. One slow response may only be due to a failover.
      const elapsedMs = performance.now() - start;
      await sleep(Math.max(MIN_REFRESH_MS, 3 * Math.min(elapsedMs, previousMs)), signal);
      previousMs = elapsedMs;
    }
  };

  await Promise.all([watch(), reload()]);
}
