import { inheritStyles, plainText } from "./escapes";

/** Where lines come from: a stream of a step, or a note of the viewer about that step. */
export interface Origin {
  path: string;
  kind: "stdout" | "stderr" | "note";
}

export interface Line extends Origin {
  /** The position in the log, starting at 0. */
  index: number;
  /** With escape sequences, including those that it inherits from earlier lines. */
  text: string;
  time?: number;
}

function countLines(text: string): number {
  let count = 1;
  for (let end = text.indexOf("\n"); end >= 0; end = text.indexOf("\n", end + 1)) count++;
  return count;
}

/** Lines that were written together. They remain one string until they are displayed. */
export class Chunk {
  readonly count: number;
  private starts?: Uint32Array;
  private plain?: string;

  constructor(
    readonly origin: Origin,
    /** The index of its first line in the log. */
    readonly first: number,
    /** Without the last line break. */
    private readonly text: string,
    private readonly inheritedStyles = "",
    private readonly time?: number,
  ) {
    this.count = countLines(text);
  }

  get end() {
    return this.first + this.count;
  }

  get plainText() {
    this.plain ??= plainText(this.text);
    return this.plain;
  }

  /** Its lines with an index from `from` up to, but not including, `to`. */
  lines(from: number, to: number): Line[] {
    const [first, end] = [Math.max(from, this.first), Math.min(to, this.end)];
    if (first >= end) return [];
    const start = this.startOf(first);
    const lines = this.text.slice(start, this.startOf(end) - 1).split("\n");
    return inheritStyles(lines, this.inheritedStyles + this.text.slice(0, start)).map(
      (text, offset) => ({ ...this.origin, index: first + offset, text, time: this.time }),
    );
  }

  /** The indexes of the lines that match a global pattern. */
  find(pattern: RegExp): number[] {
    const text = this.plainText;
    const found: number[] = [];
    let [index, nextStart] = [this.first - 1, 0];
    pattern.lastIndex = 0;
    while (pattern.test(text)) {
      for (; nextStart < pattern.lastIndex; index++) {
        nextStart = text.indexOf("\n", nextStart) + 1 || text.length;
      }
      found.push(index);
      pattern.lastIndex = nextStart;
    }
    return found;
  }

  private startOf(index: number): number {
    if (!this.starts) {
      this.starts = new Uint32Array(this.count);
      for (let line = 1; line < this.count; line++) {
        this.starts[line] = this.text.indexOf("\n", this.starts[line - 1]) + 1;
      }
    }
    return this.starts[index - this.first] ?? this.text.length + 1;
  }
}
