import type { AttemptMetrics, Metric } from "@/api/schema";
import { joinBy, mapPair, type Pair } from "./sides";
import { formatValues } from "./values";

export interface MetricRow {
  step: string;
  name: string;
  metrics: Pair<Metric | undefined>;
  /** Such as `gamma 0.2 → 0.06`: the same item of a map can stand for something else. */
  changedArguments: string[];
}

const isInMap = (step: string) => step.includes("[");

function describeChangedArguments([left, right]: Pair<AttemptMetrics | undefined>): string[] {
  return Object.entries(left?.argumentsJson ?? {})
    .sort()
    .flatMap(([name, before]) => {
      const after = right?.argumentsJson?.[name];
      if (after === undefined || after === before) return [];
      return `${name} ${formatValues([before, after]).join(" → ")}`;
    });
}

/** A row for each metric of each step, with the items of maps last. */
export function joinMetrics(attempts: Pair<AttemptMetrics[]>): MetricRow[] {
  return joinBy(attempts, ({ step = "" }) => step)
    .sort((a, b) => Number(isInMap(a.key)) - Number(isInMap(b.key)))
    .flatMap(({ key: step, values }) => {
      const changedArguments = isInMap(step) ? describeChangedArguments(values) : [];
      const lists = mapPair(values, (attempt) => attempt?.metrics ?? []);
      return joinBy(lists, ({ name = "" }) => name).map(({ key: name, values: metrics }) => ({
        step,
        name,
        metrics,
        changedArguments,
      }));
    });
}
