import type { Head } from "../content";

const MAX_LINES = 2000;
const MAX_INDENT = 40;
const SAMPLE_LENGTH = 4096;

/** Text in a legacy encoding has a few invalid bytes; other data has many, or zeros. */
export function isBinary(text: string): boolean {
  const sample = text.slice(0, SAMPLE_LENGTH);
  return sample.includes("\0") || sample.split("\ufffd").length - 1 > sample.length / 5;
}

export function limitLines({ text, isTruncated }: Head, maxLines = MAX_LINES): Head {
  const lines = text.replace(/\n$/, "").split("\n", maxLines + 1);
  return {
    text: lines.slice(0, maxLines).join("\n"),
    isTruncated: isTruncated || lines.length > maxLines,
  };
}

/** A string, a short array of numbers, an empty object, punctuation, or a literal. */
const JSON_TOKEN = /"(?:[^"\\]|\\.)*"?|\[[^[\]{}"]{0,300}\]|\{\}|[[\]{},:]|[^\s"[\]{},:]+/gs;

/** Indents JSON without parsing it, so it may be truncated, and large integers stay exact. */
export function indentJson(json: string): string {
  if (!/^\s*[[{]/.test(json)) return json;
  let depth = 0;
  const newLine = () => `\n${"  ".repeat(Math.min(Math.max(depth, 0), MAX_INDENT))}`;
  const parts = Array.from(json.matchAll(JSON_TOKEN), ([token]) => {
    if (token === "{" || token === "[") {
      depth++;
      return token + newLine();
    }
    if (token === "}" || token === "]") {
      depth--;
      return newLine() + token + (depth === 0 ? "\n" : "");
    }
    if (token === ",") return `,${newLine()}`;
    if (token === ":") return ": ";
    return token.startsWith("[") ? token.replace(/\s/g, "").replaceAll(",", ", ") : token;
  });
  return parts.join("");
}
