import { plainText } from "./escapes";
import type { Log } from "./log";

/** A global pattern for a literal text. */
export const toPattern = (text: string, { ignoreCase = true } = {}) =>
  new RegExp(text.replace(/[\\^$.*+?()[\]{}|]/g, "\\$&"), ignoreCase ? "gi" : "g");

/** The pattern for an error line of the service, which may have shortened it. */
export function toErrorPattern(errorLine = ""): RegExp | undefined {
  const text = plainText(errorLine).replace(/^…|…$/g, "").trim();
  return text ? toPattern(text, { ignoreCase: false }) : undefined;
}

export const findLastLine = (log: Log, pattern: RegExp) =>
  log
    .allChunks()
    .findLast((chunk) => chunk.find(pattern).length > 0)
    ?.find(pattern)
    .at(-1);

/** Finds the matching lines of a growing log, a part at a time. */
export class Search {
  private readonly finished: number[] = [];
  private unfinished: number[] = [];
  private searchedChunks = 0;

  constructor(
    private readonly log: Log,
    readonly pattern: RegExp,
  ) {}

  get count() {
    return this.finished.length + this.unfinished.length;
  }

  get isDone() {
    return this.searchedChunks === this.log.chunks.length;
  }

  /** The index of the line with this match. */
  lineOf(match: number): number | undefined {
    return this.finished[match] ?? this.unfinished[match - this.finished.length];
  }

  advance(budgetMs: number) {
    const { log, pattern } = this;
    const deadline = performance.now() + budgetMs;
    while (!this.isDone && performance.now() < deadline) {
      const lines = log.chunks[this.searchedChunks++]?.find(pattern) ?? [];
      for (const line of lines) this.finished.push(line);
    }
    const unfinished = this.isDone ? log.unfinishedChunks() : [];
    this.unfinished = unfinished.flatMap((chunk) => chunk.find(pattern));
  }
}
