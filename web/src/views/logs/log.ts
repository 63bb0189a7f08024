import { Chunk, type Line, type Origin } from "./chunk";
import { activeStyles, collapseRedraws } from "./escapes";

/** In characters. The server keeps at most 65 MiB of each stream of an attempt, so any one fits. */
const MAX_SIZE = 256 * 2 ** 20;
/** What a chunk counts besides its text, which also bounds a run with very many steps. */
const CHUNK_OVERHEAD = 128;

interface UnfinishedLine {
  text: string;
  time?: number;
}

/** The lines of a log. They keep their indexes, except for the unfinished ones at the end. */
export class Log {
  readonly chunks: Chunk[] = [];
  /** The length of the longest path of a step. */
  maxPathLength = 0;
  /** Grows with every change. */
  size = 0;
  private readonly unfinished = new Map<Origin, UnfinishedLine>();
  private readonly styles = new Map<Origin, string>();

  get count() {
    return this.finishedCount + this.unfinished.size;
  }

  get isFull() {
    return this.size > MAX_SIZE;
  }

  private get finishedCount() {
    return this.chunks.at(-1)?.end ?? 0;
  }

  /** Adds output, which continues the unfinished line of the same `origin` object. */
  write(origin: Origin, text: string, time?: number) {
    this.size += text.length;
    this.maxPathLength = Math.max(this.maxPathLength, origin.path.length);
    let rest = this.unfinished.get(origin)?.text ?? "";
    const lastBreak = text.lastIndexOf("\n");
    if (lastBreak >= 0) {
      const lines = collapseRedraws(rest + text.slice(0, lastBreak));
      const inherited = this.styles.get(origin) ?? "";
      this.chunks.push(new Chunk(origin, this.finishedCount, lines, inherited, time));
      this.styles.set(origin, activeStyles(inherited + activeStyles(lines)));
      this.size += CHUNK_OVERHEAD;
      rest = "";
    }
    const added = text.slice(lastBreak + 1);
    rest = added.includes("\r") ? collapseRedraws(rest + added) : rest + added;
    if (rest) this.unfinished.set(origin, { text: rest, time });
    else this.unfinished.delete(origin);
  }

  /** Finishes the last line of an origin. */
  close(origin: Origin) {
    const line = this.unfinished.get(origin);
    if (line) this.write(origin, "\n", line.time);
    this.styles.delete(origin);
  }

  note(path: string, text: string) {
    const origin: Origin = { path, kind: "note" };
    this.write(origin, text);
    this.close(origin);
  }

  /** A chunk for each unfinished line. They follow `chunks`, and change with the next output. */
  unfinishedChunks(): Chunk[] {
    return [...this.unfinished].map(([origin, { text, time }], offset) => {
      const index = this.finishedCount + offset;
      return new Chunk(origin, index, collapseRedraws(text), this.styles.get(origin), time);
    });
  }

  allChunks(): Chunk[] {
    return this.chunks.concat(this.unfinishedChunks());
  }

  /** The lines with an index from `from` up to, but not including, `to`. */
  lines(from: number, to: number): Line[] {
    const finished = this.chunks.slice(this.chunkAt(from), this.chunkAt(to) + 1);
    const unfinished = to > this.finishedCount ? this.unfinishedChunks() : [];
    return [...finished, ...unfinished].flatMap((chunk) => chunk.lines(from, to));
  }

  /** The position in `chunks` of the one with this line. */
  private chunkAt(index: number): number {
    let [low, high] = [0, this.chunks.length];
    while (low < high) {
      const middle = (low + high) >>> 1;
      if ((this.chunks[middle]?.end ?? 0) <= index) low = middle + 1;
      else high = middle;
    }
    return low;
  }
}
