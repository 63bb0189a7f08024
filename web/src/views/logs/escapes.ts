// Escape sequences and carriage returns in the output of a terminal program.
// biome-ignore-all lint/suspicious/noControlCharactersInRegex: they are the subject of this file

const CONTROL_SEQUENCE = /\x1b\[[0-?]*[ -/]*[@-~]/;
const SYSTEM_COMMAND = /\x1b\][^\x07\x1b\n]*/;
const SHORT_SEQUENCE = /\x1b[ -/]*[0-~]/;
const CONTROL_CHARACTER = /[\0-\x08\x0b-\x1f\x7f]/;
/** Never matches a line break, so removing it keeps the numbers of lines. */
const INVISIBLE = new RegExp(
  [CONTROL_SEQUENCE, SYSTEM_COMMAND, SHORT_SEQUENCE, CONTROL_CHARACTER]
    .map(({ source }) => source)
    .join("|"),
  "g",
);

const STYLE = /^\x1b\[[\d;]{0,64}m/;
const RESET = /^\x1b\[0*[;m]/;
/** Bounds the work for programs that never reset their style. */
const MAX_ACTIVE_STYLES = 16;

export const plainText = (text: string) => text.replace(INVISIBLE, "");

/** Removes all escape sequences but those that set the style. */
export const keepStyles = (text: string) =>
  text.replace(INVISIBLE, (sequence) => (STYLE.test(sequence) ? sequence : ""));

/** The escape sequences that determine the style at the end of a text. */
export function activeStyles(text: string): string {
  if (!text.includes("\x1b")) return "";
  const active: string[] = [];
  let rest = text;
  while (active.length < MAX_ACTIVE_STYLES) {
    const start = rest.lastIndexOf("\x1b");
    if (start < 0) break;
    const [sequence] = STYLE.exec(rest.slice(start)) ?? [];
    rest = rest.slice(0, start);
    if (!sequence) continue;
    active.unshift(sequence);
    if (RESET.test(sequence)) break;
  }
  return active.join("");
}

/** Starts each of these consecutive lines with the styles that it inherits. */
export function inheritStyles(lines: string[], before = ""): string[] {
  let previous = before;
  return lines.map((line) => {
    previous = activeStyles(previous) + line;
    return previous;
  });
}

function lastRedraw(line: string): string {
  const start = line.trimEnd().lastIndexOf("\r") + 1;
  return start ? activeStyles(line.slice(0, start)) + line.slice(start) : line;
}

/** Reduces each progress bar, which overwrites its line after a carriage return, to its last state. */
export const collapseRedraws = (text: string) =>
  text.includes("\r") && /\r(?!\n)/.test(text) ? text.split("\n").map(lastRedraw).join("\n") : text;
