// Arranges the metrics of attempts into curves and tables.

import type { AttemptMetrics, Metric } from "@/api/schema";
import type { Series } from "@/components/chart/types";
import { formatJson, parseMetric } from "@/lib/format";
import { groupBy } from "@/lib/group-by";
import { nodeIdOf } from "@/lib/paths";

export const MAX_LINES = 12;
export const MAX_CHARTS = 24;
const MAX_STEPS_WITH_SERIES = 24;
const MAX_ARGUMENTS = 4;
const MAX_LABEL_LENGTH = 32;

export const isSeries = ({ count = 0 }: Metric) => count > 1;
const unique = <T>(values: T[]) => [...new Set(values)];

export const metricNames = (attempts: AttemptMetrics[]) =>
  unique(attempts.flatMap(({ metrics = [] }) => metrics.map(({ name = "" }) => name)));

export const findMetric = ({ metrics }: AttemptMetrics, name: string) =>
  metrics?.find((metric) => metric.name === name);

/** The attempts whose series are worth loading: the first few for each metric. */
export function selectForCharts(attempts: AttemptMetrics[]): AttemptMetrics[] {
  const lineCounts = new Map<string | undefined, number>();
  const addsLine = ({ metrics = [] }: AttemptMetrics) => {
    const counts = metrics.filter(isSeries).map(({ name }) => {
      const count = (lineCounts.get(name) ?? 0) + 1;
      lineCounts.set(name, count);
      return count;
    });
    return counts.some((count) => count <= MAX_LINES);
  };
  return attempts.filter(addsLine).slice(0, MAX_STEPS_WITH_SERIES);
}

/** Whether the charts of these attempts would have all of their series. */
export function fitsCharts(attempts: AttemptMetrics[]): boolean {
  const series = attempts.map(({ metrics = [] }) => metrics.filter(isSeries));
  const names = series.flat().map(({ name }) => name);
  return (
    series.filter(({ length }) => length > 0).length <= MAX_STEPS_WITH_SERIES &&
    unique(names).length <= MAX_CHARTS &&
    unique(names).every((name) => names.filter((other) => other === name).length <= MAX_LINES)
  );
}

/**
 * The last value at each position. In a series with steps, a value without one, such as that which
 * a function returns, belongs to the step before it. Anything but a finite number is a gap.
 */
export function toPoints({ points = [] }: Metric): Series["points"] {
  const hasSteps = points.some(({ step }) => step !== undefined);
  const values = new Map<number, number | null>();
  let x = 0;
  for (const { step, index = 0, valueJson } of points) {
    x = hasSteps ? (step ?? x) : index;
    values.set(x, parseMetric(valueJson) ?? null);
  }
  return [...values].sort(([left], [right]) => left - right);
}

/** The arguments that tell these attempts apart. */
export function varyingArguments(attempts: AttemptMetrics[]): string[] {
  const all = attempts.map(({ argumentsJson = {} }) => argumentsJson);
  return unique(all.flatMap(Object.keys))
    .filter((name) => unique(all.map((values) => values[name])).length > 1)
    .sort()
    .slice(0, MAX_ARGUMENTS);
}

/** `fit[3].fit (C=0.1)`. */
function labelOf({ step = "", argumentsJson = {} }: AttemptMetrics, argumentNames: string[]) {
  const values = argumentNames
    .flatMap((name) => (argumentsJson[name] ? `${name}=${formatJson(argumentsJson[name])}` : []))
    .join(", ");
  return values && values.length <= MAX_LABEL_LENGTH ? `${step} (${values})` : step;
}

export interface Curves {
  name: string;
  /** The path of the step of each series. */
  steps: string[];
  series: Series[];
}

/** A chart for each metric of which an attempt has several values. */
export function toCharts(attempts: AttemptMetrics[]): Curves[] {
  const charts = metricNames(attempts).map((name) => {
    const lines = attempts
      .map((attempt) => ({ attempt, points: toPoints(findMetric(attempt, name) ?? {}) }))
      .filter(({ points }) => points.length > 1 && points.some(([, y]) => y !== null))
      .slice(0, MAX_LINES);
    const argumentNames = varyingArguments(lines.map(({ attempt }) => attempt));
    const series = lines.map(({ attempt, points }) => ({
      label: labelOf(attempt, argumentNames),
      points,
    }));
    return { name, steps: lines.map(({ attempt }) => attempt.step ?? ""), series };
  });
  return charts.filter(({ series }) => series.length > 0).slice(0, MAX_CHARTS);
}

/** Groups the instances of each step, such as `each[*].fit`. */
export const groupByStep = (attempts: AttemptMetrics[]) => [
  ...groupBy(attempts, ({ step = "" }) => nodeIdOf(step)),
];
