// Words, symbols and times, spelled as on the terminal.

// Each state with its class, its symbol and its word: never a colour alone.
const STATES = {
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
  INTERRUPTED: ["cancelled", "⏸", "interrupted"],
  ATTEMPT_STATUS_LOST: ["failed", "✗", "worker lost"],
  ATTEMPT_STATUS_UNKNOWN: ["failed", "?", "end unknown"],
};

export const isInterrupted = (run) => run.state === "RUN_STATE_INTERRUPTED";
export const isPaused = (run) => run.state === "RUN_STATE_PAUSED";

// Changes when a run is retried, loses its process, or gets another: its streams are then void.
export const lifeOf = (run = {}) => `${run.generation ?? 0} ${isInterrupted(run)}`;

export function stateOf(status) {
  const [kind, symbol, word] = STATES[status] ?? ["waiting", "◌", "waiting"];
  return { kind, symbol, word };
}

export const isRunning = (run) => run?.status === "RUN_STATUS_RUNNING";
export const isLive = (run) => isRunning(run) && !isInterrupted(run);

// A row of a timeline as people should see it: nothing runs in a run without a process.
export function rowIn(run, row) {
  if (!isInterrupted(run) || row?.status !== "NODE_STATUS_LEASED") return row;
  const status = "INTERRUPTED";
  const stopped = (one) => (one.status === "ATTEMPT_STATUS_RUNNING" ? { ...one, status } : one);
  return { ...row, status, startTime: undefined, attempts: row.attempts?.map(stopped) };
}

// Times of the API in milliseconds.
export const at = (time) => (time ? Date.parse(time) : undefined);
export const begun = (run) => at(run.firstSubmitTime ?? run.submitTime);
export const span = (duration) => parseFloat(duration ?? "0") * 1000;

// `8ms`, `0.2s`, `41s`, `3m12s`, `2h05m`, `1d01h`.
export function took(milliseconds) {
  const two = (number) => String(Math.floor(number)).padStart(2, "0");
  const seconds = Math.max(0, milliseconds) / 1000;
  if (seconds < 0.1) return `${Math.max(0, Math.floor(milliseconds))}ms`;
  if (seconds < 10) return `${(Math.floor(seconds * 10) / 10).toFixed(1)}s`;
  if (seconds < 60) return `${Math.floor(seconds)}s`;
  if (seconds < 3600) return `${Math.floor(seconds / 60)}m${two(seconds % 60)}s`;
  if (seconds < 86400) return `${Math.floor(seconds / 3600)}h${two((seconds / 60) % 60)}m`;
  return `${Math.floor(seconds / 86400)}d${two((seconds / 3600) % 24)}h`;
}

export function ago(time, now = Date.now()) {
  const seconds = (now - time) / 1000;
  if (seconds < 5) return "now";
  if (seconds < 60) return `${Math.floor(seconds)} s ago`;
  if (seconds < 3600) return `${Math.floor(seconds / 60)} min ago`;
  if (seconds < 86400) return `${Math.floor(seconds / 3600)} h ago`;
  return `${Math.floor(seconds / 86400)} d ago`;
}

export function clock(time) {
  return new Date(time).toLocaleString(undefined, { dateStyle: "medium", timeStyle: "medium" });
}

export function exitOf(attempt) {
  const reason = attempt.exitReason;
  if (!reason) return "";
  if (reason.code !== undefined) return `exit ${reason.code}`;
  if (reason.signal !== undefined) return `killed by signal ${reason.signal}`;
  if (reason.timeLimit) return "time limit";
  if (reason.badOutput) return "its outputs cannot be used";
  return "cannot be started";
}

export function plural(count, thing) {
  return `${count} ${thing}${count === 1 ? "" : "s"}`;
}

function size(bytes) {
  const units = ["KiB", "MiB", "GiB", "TiB"];
  const power = Math.min(units.length, Math.floor(Math.log2(bytes || 1) / 10));
  if (power === 0) return plural(bytes, "byte");
  return `${(bytes / 1024 ** power).toFixed(1)} ${units[power - 1]}`;
}

const KINDS = {
  OUTPUT_KIND_PARAMETER: "parameter",
  OUTPUT_KIND_FILE: "file",
  OUTPUT_KIND_METRIC: "metric",
};

// A named value of the API. Its kind is undefined if it is a remark for the run log.
export function valueOf({ kind: outputKind, name = "", json = "null" }) {
  const kind = KINDS[outputKind];
  const [, hash, bytes] = (kind === "file" && /^"(\w{12})\w* (\d+)/.exec(json)) || [];
  return { kind, name, text: hash ? `${size(Number(bytes))}, hash ${hash}` : json };
}

// The parts of a run by state: `3 done, 1 failed`.
export function countsOf(counts = {}) {
  const words = [
    ["failed", "failed"],
    ["active", "running"],
    ["succeeded", "done"],
    ["waiting", "waiting"],
    ["skipped", "skipped"],
    ["cancelled", "cancelled"],
  ];
  const parts = words.filter(([name]) => counts[name]);
  return parts.map(([name, word]) => `${counts[name]} ${word}`).join(", ");
}

// Addresses inside of the page.
export const link = (...parts) => `#/${parts.map(encodeURIComponent).join("/")}`;
