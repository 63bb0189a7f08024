// The columns of the grid, and the dates above them.

import type {
  GetTimelineResponse,
  PartitionStatus,
  PipelineRun,
  RunSummary,
  TimelineRow,
} from "@/api/schema";
import { formatDay, formatDayAndTime, parseTime } from "@/lib/format";
import { groupBy } from "@/lib/group-by";
import { isShorterThanDay, PROBLEM_STATES } from "@/lib/partitions";
import { STATES, type State, startedAt, stateOf } from "@/lib/states";

export interface Column {
  /** The key of the partition, or the id of the run. */
  id: string;
  /** The date in words. */
  title: string;
  /** For a partition, a local time on the date of its key. */
  time: number;
  /** `03:00`; empty for partitions of whole days. */
  clock: string;
  state: State;
  run?: PipelineRun | RunSummary;
  /** Why a partition is in its state. */
  reason?: string;
  isLate?: boolean;
  /** The partitions of a column that stands for all keys of a period. */
  byKey?: ReadonlyMap<string, Column>;
}

const dateFormat = (options: Intl.DateTimeFormatOptions) =>
  new Intl.DateTimeFormat(undefined, options).format;
const formatYear = dateFormat({ year: "numeric" });
const formatMonthAndYear = dateFormat({ month: "long", year: "numeric" });
const formatMonth = dateFormat({ month: "short" });
const formatWeekday = dateFormat({ weekday: "short" });
const formatMonthAndDay = dateFormat({ month: "short", day: "numeric" });
const formatMinute = dateFormat({ hour: "2-digit", minute: "2-digit", hourCycle: "h23" });

/** A key is a date in the pipeline's time zone, which must not be shifted to the browser's. */
const timeOfKey = (key: string) => Date.parse(`${key.slice(0, 10)}T12:00`);

function partitionState({
  state,
  isHistory,
  isLate,
  isAdopted,
  isUnneeded,
}: PartitionStatus): State {
  if (isUnneeded) return "unneeded";
  const own = stateOf(state);
  if (own === "done" && isAdopted) return "adopted";
  if (own === "missing" && isHistory) return "history";
  return own === "waiting" && isLate ? "late" : own;
}

export function partitionColumn(partition: PartitionStatus, period?: string): Column {
  const { key = "", dimensionKey, isRunRemoved, isLate } = partition;
  const run = isRunRemoved ? undefined : partition.run;
  const reasons = [partition.reason, isRunRemoved && "its run was removed"];
  const reason = reasons.filter(Boolean).join("; ");
  const time = timeOfKey(key);
  const clock = key.slice(11, 16);
  const day = period === "month" ? formatMonthAndYear(time) : formatDay(time);
  const date = period === "week" ? `Week of ${day}` : day;
  const title = [date, clock, dimensionKey].filter(Boolean).join(", ");
  return { id: key, title, time, clock, state: partitionState(partition), run, reason, isLate };
}

const WORST_FIRST: State[] = [
  ...PROBLEM_STATES,
  "cancelled",
  "running",
  "queued",
  "waiting",
  "history",
  "adopted",
  "done",
  "unneeded",
];

export const worstFirst = (columns: Column[]) =>
  [...columns].sort((a, b) => WORST_FIRST.indexOf(a.state) - WORST_FIRST.indexOf(b.state));

/** One column for each period, which has the worst state among its keys. */
export function periodColumns(partitions: PartitionStatus[], period?: string): Column[] {
  return [...groupBy(partitions, ({ key = "" }) => key)].map(([key, group]) => {
    const byKey = new Map(
      group.map((partition) => [partition.dimensionKey ?? "", partitionColumn(partition, period)]),
    );
    const sorted = worstFirst([...byKey.values()]);
    const counts = [...groupBy(sorted, ({ state }) => STATES[state].label)];
    return {
      ...partitionColumn({ key }, period),
      state: sorted[0]?.state ?? "unbuilt",
      reason: counts.map(([label, { length }]) => `${length} ${label}`).join(", "),
      byKey,
    };
  });
}

export function runColumn(run: RunSummary): Column {
  const time = parseTime(startedAt(run)) ?? 0;
  const [title, clock] = [formatDayAndTime(time), formatMinute(time)];
  return { id: run.runId ?? "", title, time, clock, state: stateOf(run.state), run };
}

const countDays = (columns: Column[]) =>
  new Set(columns.map(({ time }) => new Date(time).toDateString())).size;

/** Labels for the axis of a chart: times within one or two days, and otherwise dates. */
export function shortLabels(columns: Column[]): string[] {
  const dayCount = countDays(columns);
  return columns.map(({ time, clock }) => {
    if (!clock || dayCount > 2) return formatMonthAndDay(time);
    return dayCount === 1 ? clock : `${formatWeekday(time)} ${clock}`;
  });
}

export interface Axis {
  /** Consecutive columns of the same day, month or year. */
  groups: { start: number; span: number; label: string }[];
  /** The lines of text above each column. */
  labels: string[][];
}

/** A group needs this many columns to have room for its full label. */
const WIDE_GROUP = 3;

/** Labels columns with times if their days have several of them, and otherwise with dates. */
export function dateAxis(columns: Column[], period?: string): Axis {
  const hasTimes =
    isShorterThanDay(period) || (!period && columns.length >= 2 * countDays(columns));
  let [long, short] = [formatMonthAndYear, formatMonth];
  let label = ({ time }: Column) => [formatWeekday(time), String(new Date(time).getDate())];
  if (hasTimes) [long, short, label] = [formatDay, formatWeekday, ({ clock }) => [clock]];
  if (isShorterThanDay(period)) label = ({ clock }) => [clock.replace(/:00$/, "h")];
  if (period === "month") {
    [long, short, label] = [formatYear, formatYear, ({ time }) => [formatMonth(time)]];
  }

  const starts = columns.flatMap(({ time }, start) => {
    const previous = columns[start - 1];
    return previous && long(previous.time) === long(time) ? [] : [{ start, time }];
  });
  const groups = starts.map(({ start, time }, index) => {
    const span = (starts[index + 1]?.start ?? columns.length) - start;
    return { start, span, label: span >= WIDE_GROUP ? long(time) : short(time) };
  });
  return { groups, labels: columns.map(label) };
}

/** The steps in the order of the newest run. Those that only older runs have come last. */
export const stepNames = (oldestFirst: (GetTimelineResponse | null | undefined)[]) => [
  ...new Set(
    [...oldestFirst].reverse().flatMap((run) => run?.rows?.map(({ path = "" }) => path) ?? []),
  ),
];

/** A composite can succeed although some of its items have failed. */
export const hasToleratedFailures = ({ status, counts }: TimelineRow) =>
  status === "NODE_STATUS_SUCCEEDED" && Boolean(counts?.failed);
