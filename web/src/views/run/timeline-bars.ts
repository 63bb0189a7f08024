// What a timeline draws for its rows. Times are in milliseconds.

import type { AttemptRecord, RunSummary, TimelineRow } from "@/api/schema";
import { parseDuration, parseTime } from "@/lib/format";
import { listCounts, type State, stateOf } from "@/lib/states";
import type { Interval } from "./time-scale";

export interface Bar extends Interval {
  /** Undefined for the time before a step or its next attempt could start. */
  state?: State;
  attempt?: AttemptRecord;
  isOngoing?: boolean;
}

export interface Period {
  /** Anything older belongs to an earlier generation. */
  since: number;
  /** Where unfinished bars end. */
  now: number;
}

/** The first generation has no limit, since a worker's clock may be behind. */
export const generationStart = (run: RunSummary) =>
  (run.generation ? parseTime(run.submitTime) : undefined) ?? Number.NEGATIVE_INFINITY;

export const hasContents = (row: TimelineRow) =>
  Boolean(row.frameCount) || listCounts(row.counts).length > 0;

export const isUnfinished = (row: TimelineRow) =>
  ["waiting", "queued", "running"].includes(stateOf(row.status));

/** Adds to the state of a step what only its row tells. */
export function rowState(row: TimelineRow, state: State): State {
  const { kind, readyTime, cachedCount, counts } = row;
  if (state === "waiting" && kind === "STEP_KIND_APPROVAL" && readyTime) return "approval";
  const isAllCached = cachedCount && cachedCount === counts?.succeeded && !counts.failed;
  return state === "done" && isAllCached ? "cached" : state;
}

/** The attempts of a row in all generations, or else its whole duration. */
export function workOf(row: TimelineRow, state: State, now: number): Bar[] {
  if (!row.attempts?.length) {
    const [start, end] = [parseTime(row.startTime), parseTime(row.endTime)];
    if (start === undefined) return [];
    const isOngoing = isUnfinished(row);
    return [{ start, end: Math.max(start, end ?? (isOngoing ? now : start)), state, isOngoing }];
  }
  return row.attempts.flatMap((attempt, index, { length }) => {
    const start = parseTime(attempt.startTime);
    if (start === undefined) return [];
    const own = stateOf(attempt.status);
    const isOngoing = own === "running";
    const end = isOngoing ? Math.max(start, now) : start + (parseDuration(attempt.duration) ?? 0);
    // Only the step knows of a cache hit, an interruption, or an end that has not been loaded yet.
    const isLikeStep = index === length - 1 && (isOngoing || state === "cached");
    return { start, end, state: isLikeStep ? state : own, attempt, isOngoing };
  });
}

/** The work of the current generation, and the waits before it. */
export function barsOf(row: TimelineRow, state: State, { since, now }: Period): Bar[] {
  const bars: Bar[] = [];
  let free = parseTime(row.readyTime);
  const waitUntil = (end: number, isOngoing: boolean) => {
    if (free !== undefined && end > free) bars.push({ start: free, end, isOngoing });
  };
  for (const bar of workOf(row, state, now).filter(({ start }) => start >= since)) {
    waitUntil(bar.start, false);
    bars.push(bar);
    free = bar.end;
  }
  if (isUnfinished(row)) waitUntil(now, true);
  return bars;
}

/** Whether a retry has kept the result. A composite with only such results has no times. */
export function isKept(row: TimelineRow, since: number): boolean {
  if (!Number.isFinite(since) || isUnfinished(row)) return false;
  const start = parseTime(row.startTime);
  return start === undefined ? Boolean(row.counts?.succeeded) : start < since;
}

/** The interval that holds the given times and the bars of the rows; undefined if there are none. */
export function extentOf(rows: TimelineRow[], period: Period, times: (number | undefined)[] = []) {
  const bars = rows.flatMap((row) => barsOf(row, stateOf(row.status), period));
  const all = [...times, ...bars.flatMap(({ start, end }) => [start, end])];
  const known = all.filter((time) => time !== undefined).filter(Number.isFinite);
  return known.length > 0 ? { start: Math.min(...known), end: Math.max(...known) } : undefined;
}
