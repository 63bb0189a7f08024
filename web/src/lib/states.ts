// One vocabulary for the states of runs, steps, attempts and partitions.

import type {
  AttemptRecord,
  AttemptStatus,
  NodeCounts,
  NodeStatus,
  PartitionState,
  RunState,
  RunStatus,
  RunSummary,
  TimelineRow,
} from "@/api/schema";
import { formatCount, parseTime } from "./format";

export type Tone = "neutral" | "accent" | "success" | "danger" | "warning" | "info" | "cached";

export const STATES = {
  waiting: { label: "waiting", tone: "neutral" },
  unbuilt: { label: "no run", tone: "neutral" },
  history: { label: "missing (history)", tone: "neutral" },
  unneeded: { label: "not needed", tone: "neutral" },
  missing: { label: "missing", tone: "danger" },
  late: { label: "late", tone: "warning" },
  stale: { label: "stale", tone: "warning" },
  queued: { label: "queued", tone: "neutral" },
  running: { label: "running", tone: "info" },
  approval: { label: "needs approval", tone: "warning" },
  paused: { label: "paused", tone: "warning" },
  interrupted: { label: "interrupted", tone: "warning" },
  done: { label: "done", tone: "success" },
  adopted: { label: "adopted", tone: "success" },
  cached: { label: "cached", tone: "cached" },
  failed: { label: "failed", tone: "danger" },
  lost: { label: "worker lost", tone: "danger" },
  unknown: { label: "outcome unknown", tone: "danger" },
  skipped: { label: "skipped", tone: "neutral" },
  cancelled: { label: "cancelled", tone: "neutral" },
} as const satisfies Record<string, { label: string; tone: Tone }>;

export type State = keyof typeof STATES;

type ApiState = RunState | RunStatus | NodeStatus | AttemptStatus | PartitionState;
type Suffix<T> = T extends `${string}_${"STATE" | "STATUS"}_${infer Name}` ? Name : never;

const BY_SUFFIX: Record<Suffix<ApiState>, State> = {
  UNSPECIFIED: "waiting",
  WAITING: "waiting",
  MISSING: "missing",
  STALE: "stale",
  QUEUED: "queued",
  READY: "queued",
  RUNNING: "running",
  LEASED: "running",
  AWAITING_APPROVAL: "approval",
  PAUSED: "paused",
  INTERRUPTED: "interrupted",
  SUCCEEDED: "done",
  FAILED: "failed",
  LOST: "lost",
  UNKNOWN: "unknown",
  SKIPPED: "skipped",
  CANCELLED: "cancelled",
};

export function stateOf(state: ApiState | undefined): State {
  const suffix = state?.replace(/^.*?_STAT(E|US)_/, "") ?? "UNSPECIFIED";
  return BY_SUFFIX[suffix as Suffix<ApiState>];
}

export const hasEnded = (run: RunSummary) => run.status !== "RUN_STATUS_RUNNING";
export const isInterrupted = (run: RunSummary) => run.state === "RUN_STATE_INTERRUPTED";

/** Whether a process or a cluster is executing the run. */
export const isLive = (run: RunSummary) => !hasEnded(run) && !isInterrupted(run);

export type StepStatus = Pick<TimelineRow, "path" | "status" | "kind" | "cachedCount">;

const TASK_KINDS = ["STEP_KIND_COMMAND", "STEP_KIND_PYTHON", "STEP_KIND_NOTEBOOK"];

export function stepState({ status, kind, cachedCount }: StepStatus, run: RunSummary = {}): State {
  const state = stateOf(status);
  if (state === "running" && isInterrupted(run)) return "interrupted";
  const isCached = state === "done" && cachedCount && kind && TASK_KINDS.includes(kind);
  return isCached ? "cached" : state;
}

/** The duration of a step's latest attempt, or of all that a composite contains, in milliseconds. */
export function stepDuration({ startTime, endTime }: TimelineRow): number | undefined {
  const [start, end] = [parseTime(startTime), parseTime(endTime)];
  return start === undefined || end === undefined ? undefined : end - start;
}

/** A retried run keeps the time of its first generation. */
export const startedAt = (run: RunSummary) => run.firstSubmitTime ?? run.submitTime;

/** The duration of the current generation, in milliseconds. */
export function runDuration(run: RunSummary, now = Date.now()): number | undefined {
  const start = parseTime(run.submitTime);
  const end = isLive(run) ? now : parseTime(run.endTime);
  return start === undefined || end === undefined ? undefined : end - start;
}

const COUNTED_STATES = [
  ["succeeded", "done"],
  ["failed", "failed"],
  ["active", "running"],
  ["cancelled", "cancelled"],
  ["skipped", "skipped"],
  ["waiting", "waiting"],
] as const;

/** The counts that are not zero. */
export const listCounts = (counts: NodeCounts = {}) =>
  COUNTED_STATES.map(([field, state]) => ({ state, count: counts[field] ?? 0 })).filter(
    ({ count }) => count > 0,
  );

/** `3 done, 1 failed`. */
export const formatCounts = (counts?: NodeCounts) =>
  listCounts(counts)
    .map(({ state, count }) => `${formatCount(count)} ${state}`)
    .join(", ");

/** How an attempt failed; empty if it did not. */
export function formatExit({ exitReason: reason }: AttemptRecord): string {
  if (!reason) return "";
  if (reason.code !== undefined) return `exit ${reason.code}`;
  if (reason.signal !== undefined) return `killed by signal ${reason.signal}`;
  if (reason.timeLimit) return "timed out";
  if (reason.outOfMemory) return "out of memory";
  if (reason.processLimit) return "too many processes";
  if (reason.outOfDisk) return "out of disk space";
  if (reason.outOfGpuMemory) return "out of GPU memory";
  if (reason.invalidOutput) return "invalid outputs";
  return "failed to start";
}

const TRIGGERS = {
  TRIGGER_KIND_UNSPECIFIED: "",
  TRIGGER_KIND_MANUAL: "manual",
  TRIGGER_KIND_SCHEDULE: "schedule",
  TRIGGER_KIND_SUCCESS: "upstream run",
  TRIGGER_KIND_OBJECT: "new object",
  TRIGGER_KIND_BACKFILL: "backfill",
  TRIGGER_KIND_PARENT: "parent run",
};

/** What started a run of a deployed pipeline; empty for other runs. */
export const formatTrigger = (run: RunSummary) =>
  TRIGGERS[run.trigger ?? "TRIGGER_KIND_UNSPECIFIED"];
