// Splits a line into the parts that look alike.

import Anser from "anser";
import { plural } from "@/lib/format";
import { keepStyles, plainText } from "./escapes";

export const MAX_LINE_LENGTH = 4000;
const CONTEXT_LENGTH = 200;

export interface Span {
  text: string;
  /** The name of one of the 16 colours, such as `bright-red`, or `rgb(…)`. */
  color?: string;
  background?: string;
  decorations: string[];
  isMatch?: boolean;
}

/** Colours 16 to 231 are a cube of six levels, and the rest are greys. */
function paletteChannels(index: number): number[] {
  if (index >= 232) return Array(3).fill(8 + 10 * (index - 232));
  const levels = [36, 6, 1].map((step) => Math.floor((index - 16) / step) % 6);
  return levels.map((level) => level && 55 + 40 * level);
}

function toColor(name: string | null, trueColor: string | null): string | undefined {
  if (trueColor) return `rgb(${trueColor})`;
  const [, index] = name?.split("ansi-palette-") ?? [];
  return index ? `rgb(${paletteChannels(Number(index)).join(", ")})` : name?.replace("ansi-", "");
}

const parse = (text: string): Span[] =>
  Anser.ansiToJson(keepStyles(text), { use_classes: true, remove_empty: true }).map((entry) => ({
    text: entry.content,
    color: toColor(entry.fg, entry.fg_truecolor),
    background: toColor(entry.bg, entry.bg_truecolor),
    decorations: entry.decorations,
  }));

const remark = (text: string): Span => ({ text, decorations: ["dim", "italic"] });

/** The start of a very long line, or else the part with the first match. */
function parseClipped(text: string, pattern?: RegExp): Span[] {
  const plain = plainText(text);
  if (plain.length <= MAX_LINE_LENGTH) {
    return parse(text.length <= 16 * MAX_LINE_LENGTH ? text : plain);
  }
  const match = pattern ? plain.search(pattern) : 0;
  const start = match > MAX_LINE_LENGTH - CONTEXT_LENGTH ? match - CONTEXT_LENGTH : 0;
  const end = start + MAX_LINE_LENGTH;
  return [
    ...(start > 0 ? [remark(`${plural(start, "earlier character")} … `)] : []),
    { text: plain.slice(start, end), decorations: [] },
    ...(end < plain.length ? [remark(` … ${plural(plain.length - end, "more character")}`)] : []),
  ];
}

/** Splits spans where matches start and end. A match may extend over several of them. */
function markMatches(spans: Span[], pattern: RegExp): Span[] {
  const matches = [
    ...spans
      .map(({ text }) => text)
      .join("")
      .matchAll(pattern),
  ];
  const edges = matches.flatMap(({ index, 0: text }) => [index, index + text.length]);
  const parts: Span[] = [];
  let [position, passedEdges] = [0, 0];
  for (const span of spans) {
    for (let rest = span.text; rest; ) {
      while (edges[passedEdges] === position) passedEdges++;
      const text = rest.slice(0, (edges[passedEdges] ?? Number.POSITIVE_INFINITY) - position);
      parts.push({ ...span, text, isMatch: passedEdges % 2 === 1 });
      rest = rest.slice(text.length);
      position += text.length;
    }
  }
  return parts;
}

export function toSpans(line: string, pattern?: RegExp): Span[] {
  const spans = parseClipped(line, pattern);
  return pattern ? markMatches(spans, pattern) : spans;
}
