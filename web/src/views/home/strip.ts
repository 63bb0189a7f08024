// The bars of a pipeline's latest results.

import type { RunSummary } from "@/api/schema";
import { formatDayAndTime, formatDuration, parseTime } from "@/lib/format";
import { hasEnded, runDuration, STATES, startedAt, stateOf } from "@/lib/states";

/** As many as the service returns. */
export const SLOT_COUNT = 30;
const MIN_HEIGHT = 0.25;

export interface Bar {
  run: RunSummary;
  /** A fraction of the strip's height. */
  height: number;
}

/** Oldest first. Only ended runs set the scale, since one that waits for days would flatten the rest. */
export function toBars(newestFirst: RunSummary[], now: number): Bar[] {
  const durationOf = (run: RunSummary) => Math.max(runDuration(run, now) ?? 0, 0);
  const longest = Math.max(1, ...newestFirst.filter(hasEnded).map(durationOf));
  const toBar = (run: RunSummary) => ({
    run,
    height: MIN_HEIGHT + (1 - MIN_HEIGHT) * Math.min(durationOf(run) / longest, 1),
  });
  return newestFirst.map(toBar).reverse();
}

const formatWeekday = new Intl.DateTimeFormat(undefined, { weekday: "long", timeZone: "UTC" })
  .format;

/** `2026-12-22 (Tuesday)`. A backfill runs a partition on another day than its own. */
export function describePartition(key: string): string {
  const day = /^\d{4}-\d\d-\d\d$/.test(key) ? Date.parse(key) : Number.NaN;
  return Number.isNaN(day) ? key : `${key} (${formatWeekday(day)})`;
}

/** The facts that a bar stands for, without empty ones. */
export function describeRun(run: RunSummary): [name: string, value: string][] {
  const [start, duration] = [parseTime(startedAt(run)), runDuration(run)];
  const facts: [string, string][] = [
    ["State", STATES[stateOf(run.state)].label],
    ["Partition", describePartition(run.partition ?? "")],
    ["Started", start === undefined ? "" : formatDayAndTime(start)],
    ["Duration", duration === undefined ? "" : formatDuration(duration)],
  ];
  return facts.filter(([, value]) => value);
}
