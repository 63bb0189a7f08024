export interface DiffLine {
  /** A `gap` starts a hunk, and a `remark` says something like "12 more lines". */
  kind: "context" | "added" | "removed" | "gap" | "remark";
  text: string;
  oldNumber?: number;
  newNumber?: number;
}

/** Numbers the lines in the hunks of a unified diff. */
export function parseHunks(hunks: string): DiffLine[] {
  let [oldNumber, newNumber] = [1, 1];
  const lines = hunks.split(/\r?\n/).filter(Boolean);
  return lines.map((line): DiffLine => {
    const header = /^@@ -(\d+)\S* \+(\d+)/.exec(line);
    if (header) {
      [oldNumber, newNumber] = [Number(header[1]), Number(header[2])];
      return { kind: "gap", text: line };
    }
    const text = line.slice(1);
    if (line.startsWith("\\")) return { kind: "remark", text: text.trim() };
    if (line.startsWith("+")) return { kind: "added", text, newNumber: newNumber++ };
    if (line.startsWith("-")) return { kind: "removed", text, oldNumber: oldNumber++ };
    return { kind: "context", text, oldNumber: oldNumber++, newNumber: newNumber++ };
  });
}

export type Parts = [before: string, changed: string, after: string];

/** Splits a line at the words in which it differs from another version of it. */
export function splitAtChange(text: string, other: string): Parts {
  const words = (line: string) => line.match(/\w+|./gsu) ?? [];
  const [own, others] = [words(text), words(other)];
  const limit = Math.min(own.length, others.length);
  let [start, end] = [0, 0];
  while (start < limit && own[start] === others[start]) start++;
  while (start + end < limit && own.at(-1 - end) === others.at(-1 - end)) end++;
  const join = (from: number, to?: number) => own.slice(from, to).join("");
  return [join(0, start), join(start, own.length - end), join(own.length - end)];
}

/** The other version of each line, where as many lines were added as were removed before them. */
export function pairLines(lines: DiffLine[]): Map<DiffLine, DiffLine> {
  const pairs = new Map<DiffLine, DiffLine>();
  let [removed, added]: [DiffLine[], DiffLine[]] = [[], []];
  for (const line of [...lines, undefined]) {
    if (line?.kind === "removed") removed.push(line);
    else if (line?.kind === "added") added.push(line);
    else {
      for (const [index, old] of removed.entries()) {
        const current = added[index];
        if (current && removed.length === added.length) pairs.set(old, current).set(current, old);
      }
      [removed, added] = [[], []];
    }
  }
  return pairs;
}
