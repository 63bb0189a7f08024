import { formatJson, formatNumber, formatSize, parseMetric, shortHash } from "@/lib/format";
import { LARGE_VALUE } from "@/lib/values";
import { mapPair, type Pair } from "./sides";

export type Values = Pair<string | undefined>;

const describeLargeValue = (_: string, hash: string, bytes: string) =>
  `large value ${shortHash(hash)} (${formatSize(Number(bytes))})`;

function format(json: string): string {
  // A short hash can look like a number with an exponent.
  if (/^[0-9a-f]+$/.test(json)) return json;
  return formatJson(json).replace(LARGE_VALUE, describeLargeValue) || json;
}

/** Two values for display. They stay exact if rounding or unquoting would hide their difference. */
export function formatValues(values: Values): Values {
  const texts = mapPair(values, (json) => json && format(json));
  return texts[0] === texts[1] && values[0] !== values[1] ? values : texts;
}

/** `+0.02 (2.5%)`; undefined unless both values are numbers, and differ. */
export function formatDelta(values: Values): string | undefined {
  const [left, right] = mapPair(values, parseMetric);
  if (left === undefined || right === undefined || left === right) return undefined;
  const distance = Math.abs(right - left);
  const delta = `${right > left ? "+" : "−"}${formatNumber(distance)}`;
  if (left === 0) return delta;
  const percent = (100 * distance) / Math.abs(left);
  return `${delta} (${percent < 0.1 ? "<0.1" : percent.toFixed(1)}%)`;
}
