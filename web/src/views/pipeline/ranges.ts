// Ranges of partitions. The keys of all periods are dates or times.

export type Range = readonly [first: string, last: string];

const timeOf = (key: string) => Date.parse(key);

export const rangeBetween = (a: string, b: string): Range =>
  timeOf(a) <= timeOf(b) ? [a, b] : [b, a];

export const contains = (range: Range | undefined, key: string) =>
  range !== undefined && timeOf(range[0]) <= timeOf(key) && timeOf(key) <= timeOf(range[1]);

/** Reads `FROM..TO`. */
export function parseRange(text = ""): Range | undefined {
  const [first, last] = text.split("..");
  return first && last ? [first, last] : undefined;
}

export const formatRange = (range: Range) => range.join("..");

/** `2026-12-01`, or `2026-12-01 14:00` for an hour. */
export const formatKey = (key: string) => key.slice(0, 16).replace("T", " ");

export const describeRange = ([first, last]: Range) =>
  first === last ? formatKey(first) : `${formatKey(first)} to ${formatKey(last)}`;

/** The selection after a click on a partition. It never has gaps. */
export function toggle(range: Range | undefined, key: string, keys: string[]): Range | undefined {
  if (!range) return [key, key];
  const [first, last] = range;
  if (!contains(range, key)) return timeOf(key) < timeOf(first) ? [key, last] : [first, key];
  if (first === last) return undefined;
  const index = keys.indexOf(key);
  if (key === first) return [keys[index + 1] ?? last, last];
  return [first, keys[index - 1] ?? first];
}
