import { useEffect, useMemo, useState } from "preact/hooks";
import type { Log } from "./log";
import { Search, toPattern } from "./search";

/** The part of a frame that a search may take. */
const BUDGET_MS = 10;

export interface Matches {
  pattern: RegExp;
  /** The number of matching lines so far. */
  count: number;
  isDone: boolean;
  /** The position of the current match among them, and the index of its line. */
  position: number;
  line?: number;
  /** How often the user has moved to another match. */
  moves: number;
  move(direction: 1 | -1): void;
}

/** The lines of a log that contain a text; undefined without one. */
export function useSearch(log: Log, text: string): Matches | undefined {
  const search = useMemo(() => (text ? new Search(log, toPattern(text)) : undefined), [log, text]);
  const [cursor, setCursor] = useState({ search, position: 0, moves: 0 });
  const [, setRound] = useState(0);
  search?.advance(BUDGET_MS);
  useEffect(() => {
    if (search && !search.isDone) setRound((round) => round + 1);
  });
  if (!search) return undefined;

  const { pattern, count, isDone } = search;
  const { position, moves } = cursor.search === search ? cursor : { position: 0, moves: 0 };
  const move = (direction: number) => {
    if (!count) return;
    setCursor({ search, position: (position + direction + count) % count, moves: moves + 1 });
  };
  return { pattern, count, isDone, position, line: search.lineOf(position), moves, move };
}
