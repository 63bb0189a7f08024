// Formatting of statuses, times and values, consistent with the CLI.

// The CSS class, symbol and label of each status, so that color is never the only cue.
const STATUS_STYLES = {
  RUN_STATUS_RUNNING: ["running", "●", "running"],
  RUN_STATUS_SUCCEEDED: ["done", "✓", "done"],
  RUN_STATUS_FAILED: ["failed", "✗", "failed"],
  RUN_STATUS_CANCELLED: ["cancelled", "⊘", "cancelled"],
  NODE_STATUS_WAITING: ["waiting", "◌", "waiting"],
  NODE_STATUS_READY: ["ready", "◌", "ready"],
  NODE_STATUS_LEASED: ["running", "●", "running"],
  NODE_STATUS_SUCCEEDED: ["done", "✓", "done"],
  NODE_STATUS_FAILED: ["failed", "✗", "failed"],
  NODE_STATUS_SKIPPED: ["skipped", "–", "skipped"],
  NODE_STATUS_CANCELLED: ["cancelled", "⊘", "cancelled"],
  ATTEMPT_STATUS_RUNNING: ["running", "●", "running"],
  ATTEMPT_STATUS_SUCCEEDED: ["done", "✓", "done"],
  ATTEMPT_STATUS_FAILED: ["failed", "✗", "failed"],
  ATTEMPT_STATUS_CANCELLED: ["cancelled", "⊘", "cancelled"],
  CACHED: ["done", "✓", "cached"],
  QUEUED: ["waiting", "◌", "queued"],
  INTERRUPTED: ["cancelled", "⏸", "interrupted"],
  ATTEMPT_STATUS_LOST: ["failed", "✗", "worker lost"],
  ATTEMPT_STATUS_UNKNOWN: ["failed", "?", "outcome unknown"],
};

export const isInterrupted = (run) => run.state === "RUN_STATE_INTERRUPTED";
export const isQueued = (run) => run.state === "RUN_STATE_QUEUED";
export const isPaused = (run) => run.state === "RUN_STATE_PAUSED";

// Changes when a run is retried, interrupted or resumed, which invalidates its streams.
export const incarnationOf = (run = {}) => `${run.generation ?? 0} ${isInterrupted(run)}`;

export function statusStyle(status) {
  const [kind, symbol, label] = STATUS_STYLES[status] ?? ["waiting", "◌", "waiting"];
  return { kind, symbol, label };
}

export const isRunning = (run) => run?.status === "RUN_STATUS_RUNNING";
export const isLive = (run) => isRunning(run) && !isInterrupted(run);

// Shows the running steps and attempts of an interrupted run as interrupted.
export function displayRow(run, row) {
  if (!isInterrupted(run) || row?.status !== "NODE_STATUS_LEASED") return row;
  const status = "INTERRUPTED";
  const interrupt = (attempt) =>
    attempt.status === "ATTEMPT_STATUS_RUNNING" ? { ...attempt, status } : attempt;
  return { ...row, status, startTime: undefined, attempts: row.attempts?.map(interrupt) };
}

// Timestamps and durations of the API, in milliseconds.
export const parseTime = (time) => (time ? Date.parse(time) : undefined);
export const firstSubmittedAt = (run) => parseTime(run.firstSubmitTime ?? run.submitTime);
export const parseDuration = (duration) => parseFloat(duration ?? "0") * 1000;

// `8ms`, `0.2s`, `41s`, `3m12s`, `2h05m`, `1d01h`.
export function formatDuration(milliseconds) {
  const pad = (number) => String(Math.floor(number)).padStart(2, "0");
  const seconds = Math.max(0, milliseconds) / 1000;
  if (seconds < 0.1) return `${Math.max(0, Math.floor(milliseconds))}ms`;
  if (seconds < 10) return `${(Math.floor(seconds * 10) / 10).toFixed(1)}s`;
  if (seconds < 60) return `${Math.floor(seconds)}s`;
  if (seconds < 3600) return `${Math.floor(seconds / 60)}m${pad(seconds % 60)}s`;
  if (seconds < 86400) return `${Math.floor(seconds / 3600)}h${pad((seconds / 60) % 60)}m`;
  return `${Math.floor(seconds / 86400)}d${pad((seconds / 3600) % 24)}h`;
}

export function formatAge(time, now = Date.now()) {
  const seconds = (now - time) / 1000;
  if (seconds < 5) return "now";
  if (seconds < 60) return `${Math.floor(seconds)} s ago`;
  if (seconds < 3600) return `${Math.floor(seconds / 60)} min ago`;
  if (seconds < 86400) return `${Math.floor(seconds / 3600)} h ago`;
  return `${Math.floor(seconds / 86400)} d ago`;
}

export function formatDateTime(time) {
  return new Date(time).toLocaleString(undefined, { dateStyle: "medium", timeStyle: "medium" });
}

export function formatExit(attempt) {
  const reason = attempt.exitReason;
  if (!reason) return "";
  if (reason.code !== undefined) return `exit ${reason.code}`;
  if (reason.signal !== undefined) return `killed by signal ${reason.signal}`;
  if (reason.timeLimit) return "timed out";
  if (reason.invalidOutput) return "invalid outputs";
  return "failed to start";
}

export function plural(count, noun) {
  return `${count} ${noun}${count === 1 ? "" : "s"}`;
}

export function formatSize(bytes) {
  const units = ["KiB", "MiB", "GiB", "TiB"];
  const power = Math.min(units.length, Math.floor(Math.log2(bytes || 1) / 10));
  if (power === 0) return plural(bytes, "byte");
  return `${(bytes / 1024 ** power).toFixed(1)} ${units[power - 1]}`;
}

const OUTPUT_KINDS = {
  OUTPUT_KIND_PARAMETER: "parameter",
  OUTPUT_KIND_FILE: "file",
  OUTPUT_KIND_METRIC: "metric",
};

// Describes a `NamedValue`. `kind` is undefined for outputs that only annotate the run log.
export function describeValue({ kind: outputKind, name = "", json = "null" }) {
  const kind = OUTPUT_KINDS[outputKind];
  const describe = (hash, bytes) => `${formatSize(Number(bytes))}, hash ${hash.slice(0, 12)}`;
  if (kind === "file") {
    const words = json.slice(1, -1).split(" ");
    const [directory, treeKey] = name.split("//");
    if (!treeKey) return { kind, name, text: describe(words[0], words[1]) };
    const text = `${plural(Number(words[2]), "file")}, ${describe(words[1], words[3])}`;
    return { kind, name: `${directory || "."}/`, text };
  }
  if (json.startsWith('{"dagmar_object": ')) {
    return { kind, name, text: JSON.stringify(JSON.parse(json).dagmar_object) };
  }
  const data = json.startsWith('{"dagmar_data": ') ? JSON.parse(json) : {};
  if (typeof data.sha256 !== "string") return { kind, name, text: json };
  const files = data.dagmar_data === "dir" ? `/, ${plural(data.files, "file")}` : "";
  const text = `${data.name ?? data.type}${files}, ${describe(data.sha256, data.size)}`;
  return { kind, name, text };
}

// Without the parameters that a pipeline keeps for itself, whose names start with `_`.
export function withoutHidden(values = []) {
  return values.filter(({ kind, name = "" }) =>
    OUTPUT_KINDS[kind] === "file" || !name.startsWith("_"));
}

// Such as `3 done, 1 failed`.
export function formatCounts(counts = {}) {
  const labels = [
    ["failed", "failed"],
    ["active", "running"],
    ["succeeded", "done"],
    ["waiting", "waiting"],
    ["skipped", "skipped"],
    ["cancelled", "cancelled"],
  ];
  const parts = labels.filter(([name]) => counts[name]);
  return parts.map(([name, label]) => `${counts[name]} ${label}`).join(", ");
}

export const routeUrl = (...parts) => `#/${parts.map(encodeURIComponent).join("/")}`;

// The paths that enclose a step, outermost first: "", "each" and "each[3]" for `each[3].fit`.
export const ancestorsOf = (path) =>
  ["", ...[...path.matchAll(/[.[]/g)].map(({ index }) => path.slice(0, index))];
