// The columns of a composite's items, and their order.

import type { Item, ListItemsResponse } from "@/api/schema";
import { parseMetric } from "@/lib/format";

export interface Sort {
  /** `state`, or a value of `order_by`. */
  column: string;
  descending: boolean;
}

/** Reads a query parameter such as `-metric.loss`. */
export const parseSort = (text = "state"): Sort => ({
  column: text.replace(/^-/, ""),
  descending: text.startsWith("-"),
});

/** The query parameter after a click on a column. Measurements start with the largest. */
export function nextSort(current: Sort, column: string): string | undefined {
  const isMeasured = column === "duration" || column.startsWith("metric.");
  const descending = column === current.column ? !current.descending : isMeasured;
  if (descending) return `-${column}`;
  return column === "state" ? undefined : column;
}

export interface ValueColumn {
  id: string;
  name: string;
  isNumeric: boolean;
  jsonOf(item: Item): string | undefined;
  /** The extremes of a metric on this page, if there is enough to compare. */
  range?: { min: number; max: number };
}

const MIN_COMPARED_VALUES = 3;

/** A column for each argument, then one for each metric. */
export function valueColumns(page: ListItemsResponse): ValueColumn[] {
  const { items = [], argumentNames = [], metricNames = [] } = page;
  const column = (kind: "argument" | "metric", name: string): ValueColumn => {
    const jsonOf = (item: Item) => {
      const values = item[`${kind}sJson`] ?? {};
      return Object.hasOwn(values, name) ? values[name] : undefined;
    };
    const values = items.flatMap((item) => jsonOf(item) ?? []);
    const numbers = values.flatMap((json) => parseMetric(json) ?? []);
    const [min, max] = [Math.min(...numbers), Math.max(...numbers)];
    const isCompared = kind === "metric" && numbers.length >= MIN_COMPARED_VALUES && min < max;
    return {
      id: `${kind}.${name}`,
      name,
      isNumeric: 2 * numbers.length >= values.length,
      jsonOf,
      range: isCompared ? { min, max } : undefined,
    };
  };
  return [
    ...argumentNames.map((name) => column("argument", name)),
    ...metricNames.map((name) => column("metric", name)),
  ];
}
