// Turns Markdown and notebooks into a bounded list of blocks. Their HTML is not sanitised yet.

import { Marked } from "marked";
import type { Head } from "../content";
import { limitLines } from "./text";

export type Block =
  | { type: "html"; html: string }
  | { type: "code"; text: string; language: string; executionCount?: number }
  | { type: "text" | "error"; text: string }
  | { type: "image"; url: string };

export interface Document {
  blocks: Block[];
  isTruncated: boolean;
}

export interface DocumentSource extends Head {
  isNotebook: boolean;
}

const MAX_BLOCKS = 500;
const MAX_TAGS = 20_000;
const MAX_CHARACTERS = 1_000_000;
const MAX_BLOCK_CHARACTERS = 20_000;
const MAX_BLOCK_LINES = 200;
const IMAGE_TYPES = ["image/png", "image/jpeg", "image/gif", "image/webp"];
const NEEDS_JUPYTER = "Open the notebook in Jupyter to see this output.";

const marked = new Marked({ renderer: { checkbox: ({ checked }) => (checked ? "☑ " : "☐ ") } });

const markdownBlock = (text: string): Block => ({
  type: "html",
  html: marked.parse(text, { async: false }),
});

export function parseDocument({ text, isTruncated, isNotebook }: DocumentSource): Document {
  const document = bound(isNotebook ? notebookBlocks(text) : [markdownBlock(text)]);
  if (document.blocks.length === 0) throw new Error("it has no cell with content");
  return { ...document, isTruncated: isTruncated || document.isTruncated };
}

function bound(source: Iterable<Block>): Document {
  const blocks: Block[] = [];
  let [tags, characters] = [MAX_TAGS, MAX_CHARACTERS];
  for (const block of source) {
    if (blocks.length === MAX_BLOCKS || characters <= 0) return { blocks, isTruncated: true };
    if ("html" in block) {
      const parts = block.html.slice(0, characters).split("<", tags + 1);
      const html = parts.join("<");
      blocks.push({ ...block, html: withoutFormattingAttributes(html) });
      if (html.length < block.html.length) return { blocks, isTruncated: true };
      tags -= parts.length - 1;
      characters -= html.length;
    } else {
      blocks.push(block);
      if ("text" in block) characters -= block.text.length;
    }
  }
  return { blocks, isTruncated: false };
}

/**
 * An HTML parser repeats every distinct unclosed formatting element in each later paragraph, so a
 * few thousand tags could become millions of elements.
 */
const withoutFormattingAttributes = (html: string) =>
  html.replace(/<(b|big|code|em|font|i|nobr|s|small|strike|strong|tt|u)[\s/][^<>]*>?/gi, "<$1>");

// Nothing in a notebook can be assumed to have the type that its format prescribes.
const asObject = (value: unknown): Record<string, unknown> => Object(value);
const asArray = (value: unknown): unknown[] => (Array.isArray(value) ? value : []);
const asText = (value: unknown, separator = "") =>
  [value]
    .flat()
    .filter((line) => typeof line === "string")
    .join(separator);

function* notebookBlocks(json: string): Generator<Block> {
  const { cells, metadata } = asObject(parseJson(json));
  if (!Array.isArray(cells)) throw new Error("it is not a Jupyter notebook of version 4");
  const language = asText(asObject(asObject(metadata).language_info).name) || "python";
  for (const cell of cells) {
    const { cell_type: type, source, outputs, execution_count: count } = asObject(cell);
    const text = asText(source);
    const executionCount = typeof count === "number" ? count : undefined;
    if (!text.trim()) continue;
    if (type === "markdown") yield markdownBlock(text);
    else if (type === "code") yield { type: "code", text: excerpt(text), language, executionCount };
    else yield { type: "text", text: excerpt(text) };
    for (const output of asArray(outputs)) yield outputBlock(asObject(output));
  }
}

function parseJson(json: string): unknown {
  try {
    return JSON.parse(json);
  } catch {
    return undefined;
  }
}

function outputBlock(output: Record<string, unknown>): Block {
  if (output.output_type === "stream") return { type: "text", text: excerpt(asText(output.text)) };
  if (output.output_type === "error") {
    const text = asText(output.traceback, "\n") || asText([output.ename, output.evalue], ": ");
    return { type: "error", text: excerpt(text) };
  }
  const data = asObject(output.data);
  const image = IMAGE_TYPES.find((type) => data[type]);
  if (image) return { type: "image", url: `data:${image};base64,${asText(data[image])}` };
  if (data["text/html"]) return { type: "html", html: asText(data["text/html"]) };
  if (data["text/markdown"]) return markdownBlock(asText(data["text/markdown"]));
  // Beside another format, the plain text is only a description, such as `<Figure>`.
  const { "text/plain": plain, ...otherFormats } = data;
  const isComplete = plain && Object.keys(otherFormats).length === 0;
  const lines = [excerpt(asText(plain)), isComplete ? "" : NEEDS_JUPYTER];
  return { type: "text", text: lines.filter(Boolean).join("\n") };
}

// biome-ignore lint/suspicious/noControlCharactersInRegex: it matches the codes of a terminal
const TERMINAL_CODES = /\x1b\[[\d;]*[A-Za-z]|^.*\r(?!\n|$)/gm;

function excerpt(whole: string): string {
  const { text, isTruncated } = limitLines(
    {
      text: whole.slice(0, MAX_BLOCK_CHARACTERS).replace(TERMINAL_CODES, ""),
      isTruncated: whole.length > MAX_BLOCK_CHARACTERS,
    },
    MAX_BLOCK_LINES,
  );
  return isTruncated ? `${text}\n… (truncated)` : text;
}
