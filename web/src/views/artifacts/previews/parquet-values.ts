// The types and the values of Parquet as text.

import type { SchemaElement, SchemaTree } from "hyparquet";
import { formatSize } from "@/lib/format";
import { clip, MAX_CELL_LENGTH } from "./table";

const MAX_LIST_ITEMS = 20;
/** The decimal digits that a 32-bit float has. */
const FLOAT_DIGITS = 7;
const PER_MILLISECOND = { MILLIS: 1, MICROS: 1e3, NANOS: 1e6 };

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

export function formatValue(value: unknown, element: SchemaElement): string | null {
  if (value === null || value === undefined) return null;
  if (element.logical_type?.type === "TIME") {
    const milliseconds = Number(value) / PER_MILLISECOND[element.logical_type.unit];
    return String(simplify(new Date(milliseconds))).replace("1970-01-01 ", "");
  }
  if (typeof value === "number") {
    if (element.type === "FLOAT") return String(Number(value.toPrecision(FLOAT_DIGITS)));
    if (element.scale) return value.toFixed(Math.min(element.scale, 100));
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
