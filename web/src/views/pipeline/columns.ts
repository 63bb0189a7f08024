// The columns of the grid, and the dates above them.

import type {
  GetTimelineResponse,
  PartitionStatus,
  PipelineRun,
  RunSummary,
  TimelineRow,
} from "@/api/schema";
import { formatDay, formatDayAndTime, parseTime } from "@/lib/format";
import { type State, startedAt, stateOf } from "@/lib/states";
import { formatList } from "@/lib/triggers";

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
  /** What a partition without a run waits for. */
  remark?: string;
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

const CONDITIONS = new Map([
  ["schedule", "its scheduled time"],
  ["objects", "a new object"],
]);

/** `waits for its scheduled time and the success of elt`. */
const describeWait = (conditions: string[]) =>
  `waits for ${formatList(conditions.map((it) => CONDITIONS.get(it) ?? `the ${it}`))}`;

export function partitionColumn(partition: PartitionStatus, period?: string): Column {
  const { key = "", run, waitingFor = [] } = partition;
  const [time, clock] = [timeOfKey(key), key.slice(11, 16)];
  const day = period === "month" ? formatMonthAndYear(time) : formatDay(time);
  const title = period === "week" ? `Week of ${day}` : [day, clock].filter(Boolean).join(", ");
  const remark = waitingFor.length > 0 ? describeWait(waitingFor) : undefined;
  return { id: key, title, time, clock, state: stateOf(partition.state), run, remark };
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
  const hasTimes = period === "hour" || (!period && columns.length >= 2 * countDays(columns));
  let [long, short] = [formatMonthAndYear, formatMonth];
  let label = ({ time }: Column) => [formatWeekday(time), String(new Date(time).getDate())];
  if (hasTimes) [long, short, label] = [formatDay, formatWeekday, ({ clock }) => [clock]];
  if (period === "hour") label = ({ clock }) => [clock.replace(/:00$/, "h")];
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
