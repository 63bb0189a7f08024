// The types and the values of Parquet as text.

import type { SchemaElement, SchemaTree } from "hyparquet";
import { formatSize } from "@/lib/format";
import { clip, MAX_CELL_LENGTH } from "./table";

const MAX_LIST_ITEMS = 20;
/** The decimal digits that a 32-bit float has. */
const FLOAT_DIGITS = 7;
const FRACTION_DIGITS = { MILLIS: 3, MICROS: 6, NANOS: 9 };

const TYPE_NAMES: Record<string, string> = {
  UTF8: "string",
  BYTE_ARRAY: "binary",
  FIXED_LEN_BYTE_ARRAY: "binary",
  INT96: "timestamp",
  TIMESTAMP_MILLIS: "timestamp",
  TIMESTAMP_MICROS: "timestamp",
};

export function typeName({ element, children }: SchemaTree): string {
  const { logical_type: logical, converted_type: converted, precision, scale = 0 } = element;
  if (logical?.type === "INTEGER") return `${logical.isSigned ? "" : "u"}int${logical.bitWidth}`;
  const type = logical?.type ?? converted ?? (children.length ? "STRUCT" : element.type) ?? "";
  if (type === "DECIMAL") return `decimal(${precision}, ${scale})`;
  return TYPE_NAMES[type] ?? type.toLowerCase().replace(/int_/, "int");
}

export const isNumericType = (name: string) => /^(u?int\d|float|double|decimal)/.test(name);

/** A `Date` has only milliseconds, so the fraction is formatted separately. */
export function formatTimestamp(ticks: bigint, unit: keyof typeof FRACTION_DIGITS): string {
  const digits = FRACTION_DIGITS[unit];
  const perSecond = 10n ** BigInt(digits);
  const fraction = ((ticks % perSecond) + perSecond) % perSecond;
  const date = new Date(Number((ticks - fraction) / perSecond) * 1000);
  const text = String(simplify(date));
  if (!fraction || Number.isNaN(date.getTime())) return text;
  return `${text}.${String(fraction)
    .padStart(digits, "0")
    .replace(/(000)+$/, "")}`;
}

type Integer = number | bigint | Uint8Array;

/** Bytes are big-endian, in two's complement. */
function toBigInt(value: Integer): bigint {
  if (!(value instanceof Uint8Array)) return BigInt(value);
  const unsigned = value.reduce((sum, byte) => (sum << 8n) | BigInt(byte), 0n);
  return BigInt.asIntN(8 * value.length, unsigned);
}

function formatDecimal(unscaled: bigint, scale: number): string {
  if (scale <= 0) return String(unscaled);
  const digits = String(unscaled)
    .replace("-", "")
    .padStart(scale + 1, "0");
  return `${unscaled < 0n ? "-" : ""}${digits.slice(0, -scale)}.${digits.slice(-scale)}`;
}

/** Formats the stored integers of a decimal or a time, for which hyparquet has no parser option. */
export function integerFormat(element: SchemaElement): ((value: Integer) => string) | undefined {
  const { logical_type: logical, converted_type: converted, scale = 0 } = element;
  if (logical?.type === "TIME") {
    return (value) => formatTimestamp(toBigInt(value), logical.unit).replace("1970-01-01 ", "");
  }
  if (logical?.type === "DECIMAL") return (value) => formatDecimal(toBigInt(value), logical.scale);
  if (converted === "DECIMAL") return (value) => formatDecimal(toBigInt(value), scale);
  return undefined;
}

export function formatValue(value: unknown, element: SchemaElement): string | null {
  if (value === null || value === undefined) return null;
  if (typeof value === "number" && element.type === "FLOAT") {
    return String(Number(value.toPrecision(FLOAT_DIGITS)));
  }
  const plain = simplify(value);
  if (value instanceof Date && element.converted_type === "DATE") return String(plain).slice(0, 10);
  if (typeof plain !== "object") return String(plain);
  return clip(JSON.stringify(plain, (_, item) => simplify(item)));
}

/** Makes a value short, and fit for JSON. */
function simplify(value: unknown): unknown {
  if (typeof value === "string") return clip(value);
  if (typeof value === "bigint") {
    return Number.isSafeInteger(Number(value)) ? Number(value) : String(value);
  }
  if (value instanceof Date) {
    return (value.toJSON() ?? "out of range").replace("T", " ").replace(/(\.000)?Z$/, "");
  }
  if (value instanceof Uint8Array) {
    // Old writers do not mark their strings.
    const text = new TextDecoder().decode(value.subarray(0, 4 * MAX_CELL_LENGTH), { stream: true });
    return /[\p{Cc}\ufffd]/u.test(text) ? formatSize(value.length) : clip(text);
  }
  if (Array.isArray(value) && value.length > MAX_LIST_ITEMS) {
    return [...value.slice(0, MAX_LIST_ITEMS), "…"];
  }
  return value;
}
