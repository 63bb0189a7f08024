import { useCall } from "@/api/queries";
import type { RunSummary } from "@/api/schema";

/** Something of the baseline, and the same of the run that is compared with it. */
export type Pair<T> = [left: T, right: T];
export type Side = 0 | 1;
export type Runs = Pair<RunSummary>;

export const SIDES: Pair<Side> = [0, 1];

export const mapPair = <T, U>([left, right]: Pair<T>, map: (value: T) => U): Pair<U> => [
  map(left),
  map(right),
];

export const loadPair = <T, U>(pair: Pair<T>, load: (value: T) => Promise<U>): Promise<Pair<U>> =>
  Promise.all(mapPair(pair, load));

/** Joins two lists by a key. Keys that only the left one has come last. */
export function joinBy<T>(lists: Pair<T[]>, keyOf: (value: T) => string) {
  const maps = mapPair(lists, (list) => new Map(list.map((value) => [keyOf(value), value])));
  const keys = new Set([...maps[1].keys(), ...maps[0].keys()]);
  return [...keys].map((key) => ({ key, values: mapPair(maps, (map) => map.get(key)) }));
}

/** A part of a query's key, so that it is loaded again when a run ends or is retried. */
export const phasesOf = (runs: Runs) =>
  runs.map(({ runId, generation, state }) => [runId, generation, state]);

export const useProgress = (runId: string) =>
  useCall("RunService/GetProgress", { runId, maxSteps: 1 }, { poll: true });
