// Parameters and outputs as text for people.

import type { ArtifactRecord, NamedValue, TimelineRow } from "@/api/schema";
import { formatSize, plural } from "./format";

/** A reference to a value that is stored as a blob, with its hash and its size. */
export const LARGE_VALUE = /\{"dagmar_value": "([0-9a-f]{64})", "bytes": (\d+)\}/g;

/** The argument that a dynamic function gets besides its own. */
const SECTION_ARGUMENT = "dagmar_section";

const isHidden = ({ name = "" }: NamedValue) => name.startsWith("_") || name === SECTION_ARGUMENT;

/** Leaves out the values that a pipeline keeps for itself. */
export function visibleValues(values: NamedValue[] = []): NamedValue[] {
  return values.filter((value) => !isHidden(value));
}

/** The last values of the metrics, without those that a function has also returned as parameters. */
export function visibleMetrics({ outputs = [], metadata }: TimelineRow = {}): NamedValue[] {
  const parameters = new Set(outputs.map(({ name }) => name));
  return Object.entries(metadata?.metrics?.lastValues ?? {})
    .map(([name, { json }]) => ({ name, json }))
    .filter((metric) => !parameters.has(metric.name) && !isHidden(metric))
    .sort((a, b) => (a.name < b.name ? -1 : 1));
}

/** Like `visibleValues`, but with the result of a call, which has only a hidden name. */
export function visibleOutputs(outputs: NamedValue[] = []): NamedValue[] {
  const visible = visibleValues(outputs);
  return visible.length > 0 ? visible : outputs.map((output) => ({ ...output, name: "result" }));
}

/** The name, the hash and the size of a stored file or directory. */
export function describeArtifact({ path = "", sha256, size = 0, directory }: ArtifactRecord) {
  const bytes = formatSize(size);
  if (!directory) return { path, name: path, sha256, size: bytes };
  const files = plural(directory.fileCount ?? 0, "file");
  return { path, name: `${path || "."}/`, sha256, size: `${files}, ${bytes}` };
}

/** Replaces a pickle with its closest JSON, and a reference with a description. */
function describeReference(_key: string, value: unknown): unknown {
  if (typeof value !== "object" || value === null) return value;
  if ("dagmar_object" in value) return value.dagmar_object;
  const { dagmar_value, dagmar_data, name, type, files, size, bytes }: Record<string, unknown> = {
    ...value,
  };
  if (dagmar_value && typeof bytes === "number") return `large value (${formatSize(bytes)})`;
  if (!dagmar_data || typeof size !== "number") return value;
  if (typeof files === "number") return `${name}/ (${plural(files, "file")}, ${formatSize(size)})`;
  return `${name ?? type} (${formatSize(size)})`;
}

/** Decodes escapes such as `\u00e9`, except those of ASCII and of control characters. */
const decodeLetters = (json: string) =>
  json.replace(/\\(?:u([0-9a-f]{4})|.)/gi, (text, hex = "0") => {
    const code = Number.parseInt(hex, 16);
    return code < 0xa0 ? text : String.fromCharCode(code);
  });

/** JSON with descriptions in place of files and objects. A string loses its quotes. */
export function describeValue(json = "null"): string {
  // Parsing would round large integers, and turn 1.0 into 1.
  const needsParsing = json.startsWith('"') || json.includes('{"dagmar_');
  if (!needsParsing || json === '""') return decodeLetters(json);
  try {
    const value: unknown = JSON.parse(json, describeReference);
    if (typeof value === "string") return value;
    return JSON.stringify(value, null, 1).replace(/,\n */g, ", ").replace(/\n */g, "");
  } catch {
    // The server truncates some values.
    return json;
  }
}
