// Times, sizes and numbers as text.

/** A timestamp of the API, in milliseconds since 1970. */
export const parseTime = (time?: string) => (time ? Date.parse(time) : undefined);

/** A duration of the API, in milliseconds. */
export const parseDuration = (duration?: string) =>
  duration ? Number.parseFloat(duration) * 1000 : undefined;

const [SECOND, MINUTE, HOUR, DAY] = [1000, 60_000, 3_600_000, 86_400_000];

/** `8ms`, `0.2s`, `41s`, `3m12s`, `2h05m` or `1d01h`, as in the CLI. */
export function formatDuration(milliseconds: number): string {
  const span = Math.max(0, milliseconds);
  const two = (large: number, largeUnit: string, small: number, smallUnit: string) => {
    const rest = String(Math.floor((span % large) / small)).padStart(2, "0");
    return `${Math.floor(span / large)}${largeUnit}${rest}${smallUnit}`;
  };
  if (span < 100) return `${Math.floor(span)}ms`;
  if (span < 10 * SECOND) return `${(Math.floor(span / 100) / 10).toFixed(1)}s`;
  if (span < MINUTE) return `${Math.floor(span / SECOND)}s`;
  if (span < HOUR) return two(MINUTE, "m", SECOND, "s");
  if (span < DAY) return two(HOUR, "h", MINUTE, "m");
  return two(DAY, "d", HOUR, "h");
}

const dateFormat = (options: Intl.DateTimeFormatOptions) =>
  new Intl.DateTimeFormat(undefined, options).format;
const DATE = { weekday: "short", month: "short", day: "numeric" } as const;
const CLOCK = { hour: "2-digit", minute: "2-digit", hourCycle: "h23" } as const;

/** `Tue, Dec 22`. */
export const formatDay = dateFormat(DATE);
/** `Tue, Dec 22, 03:00`. */
export const formatDayAndTime = dateFormat({ ...DATE, ...CLOCK });
/** `03:00:12`. */
export const formatClock = dateFormat({ ...CLOCK, second: "2-digit" });
/** `Tue, Dec 22, 2026, 03:00:12 UTC`. */
export const formatDateTime = dateFormat({
  ...DATE,
  ...CLOCK,
  year: "numeric",
  second: "2-digit",
  timeZoneName: "short",
});
const formatDate = dateFormat({ dateStyle: "medium" });

/** `5 min ago` or `in 3 h` within a day of now, and otherwise the date. */
export function formatRelative(time: number, now: number): string {
  const distance = Math.abs(now - time);
  if (distance < 10 * SECOND) return "just now";
  if (distance >= 180 * DAY) return formatDate(time);
  if (distance >= DAY) return formatDayAndTime(time);
  let text = `${Math.floor(distance / HOUR)} h`;
  if (distance < HOUR) text = `${Math.floor(distance / MINUTE)} min`;
  if (distance < MINUTE) text = `${Math.floor(distance / SECOND)} s`;
  return time < now ? `${text} ago` : `in ${text}`;
}

export const formatCount = new Intl.NumberFormat("en").format;

export const plural = (count: number, noun: string, nouns = `${noun}s`) =>
  `${formatCount(count)} ${count === 1 ? noun : nouns}`;

export function formatSize(bytes: number): string {
  const units = ["KiB", "MiB", "GiB", "TiB"];
  const power = Math.min(units.length, Math.floor(Math.log2(bytes || 1) / 10));
  if (power <= 0) return plural(bytes, "byte");
  return `${(bytes / 1024 ** power).toFixed(1)} ${units[power - 1]}`;
}

/** The value of a metric. Fractions are rounded to four significant digits. */
export function formatNumber(value: number): string {
  if (Number.isInteger(value) || !Number.isFinite(value)) return String(value);
  return String(Number(Math.abs(value) >= 1000 ? value.toFixed(1) : value.toPrecision(4)));
}

/** A metric's JSON as a number; undefined if it is something else, or not finite. */
export function parseMetric(json?: string): number | undefined {
  const value = Number(json || Number.NaN);
  return Number.isFinite(value) ? value : undefined;
}

/** JSON for a table cell: strings without quotes, and fractions rounded. */
export function formatJson(json: string): string {
  if (json.startsWith('"')) {
    try {
      return JSON.parse(json);
    } catch {
      // The server truncates long values.
      return json;
    }
  }
  const value = parseMetric(json);
  return value !== undefined && /[.e]/i.test(json) ? formatNumber(value) : json;
}

/** The label of a map's item. An object becomes `C=10, kernel=rbf`. */
export function formatItemLabel(label: string): string {
  if (!label.startsWith("{")) return label;
  try {
    const fields = Object.entries(JSON.parse(label)).map(
      ([name, value]) => `${name}=${typeof value === "string" ? value : JSON.stringify(value)}`,
    );
    return fields.join(", ");
  } catch {
    // The server truncates long labels.
    return label;
  }
}

export const shortHash = (hash = "") => hash.slice(0, 8);

export const capitalize = (text: string) => text.charAt(0).toUpperCase() + text.slice(1);
