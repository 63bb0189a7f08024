// The periods of partitions, and whether the data of a pipeline is current.

import type { PartitionCounts, PipelineSummary } from "@/api/schema";
import { formatCount } from "./format";
import { type State, stateOf } from "./states";

/** Whether a period is given as a duration such as `4h`, instead of a word such as `day`. */
const isDuration = (period: string) => /^\d/.test(period);

export const isShorterThanDay = (period = "") => period === "hour" || isDuration(period);

/** What a sentence calls one period, such as `day`. */
export const periodNoun = (period = "") => (isDuration(period) ? "period" : period);

/** The `2026-12-01` of `2026-12-01/acme`. */
export const periodOf = (partition = "") => partition.replace(/(\.\.|\/).*/, "");

/** The states that need attention, worst first. */
export const PROBLEM_STATES = ["failed", "missing", "late", "stale"] as const;

/** The counts of partitions that are not done, such as `3 stale`, worst first and without zeros. */
export function listNotDone(counts: PartitionCounts): { state: State; text: string }[] {
  const notDone = ([...PROBLEM_STATES, "running", "waiting"] as const).flatMap((state) =>
    counts[state] ? { state, text: `${formatCount(counts[state])} ${state}` } : [],
  );
  // History needs no attention, but data with gaps must not be called current.
  if (!counts.history) return notDone;
  return [
    ...notDone,
    { state: "history", text: `${formatCount(counts.history)} missing (history)` },
  ];
}

export const worstState = (counts: PartitionCounts): State =>
  listNotDone(counts)[0]?.state ?? (counts.done ? "done" : "unbuilt");

/** The worst state among the partitions of a pipeline, or else the state of its latest run. */
export function pipelineState({ partitionCounts, resultState, errors }: PipelineSummary): State {
  if (errors?.length) return "failed";
  if (!partitionCounts) return resultState ? stateOf(resultState) : "unbuilt";
  return worstState(partitionCounts);
}
