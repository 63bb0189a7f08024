import { expect, test } from "@playwright/test";
import type { AttemptMetrics } from "@/api/schema";
import { fitsCharts, groupByStep, MAX_LINES, selectForCharts, toCharts, toPoints } from "./series";

const attempt = (step: string, name: string, values: string[], rate = 1): AttemptMetrics => ({
  step,
  argumentsJson: { rate: String(rate), seed: "0" },
  metrics: [
    {
      name,
      count: values.length,
      points: values.map((valueJson, index) => ({ valueJson, index })),
    },
  ],
});

test("points are sorted by step, with gaps for values that are not numbers", () => {
  const points = [
    { step: 20, valueJson: '"NaN"' },
    { step: 10, valueJson: "1" },
    { step: 30, valueJson: "2" },
    { valueJson: "3" },
  ];
  expect(toPoints({ points })).toEqual([
    [10, 1],
    [20, null],
    [30, 3],
  ]);
});

test("only numeric series are charted, and lines are named after what differs", () => {
  const charts = toCharts([
    attempt("fit[0].a", "loss", ["2", "1"], 1),
    attempt("fit[1].a", "loss", ["3", "2"], 2),
    attempt("test", "score", ["1"]),
    attempt("note", "phase", ['"warm"', '"cold"']),
  ]);
  expect(charts.map(({ name, series }) => [name, ...series.map(({ label }) => label)])).toEqual([
    ["loss", "fit[0].a (rate=1)", "fit[1].a (rate=2)"],
  ]);
});

test("a large map does not crowd out the series of later steps", () => {
  const items = Array.from({ length: 100 }, (_, i) => attempt(`fit[${i}].a`, "loss", ["2", "1"]));
  const all = [...items, attempt("refit", "score", ["1", "2"])];
  const selected = selectForCharts(all);
  expect(selected).toHaveLength(MAX_LINES + 1);
  expect(selected.at(-1)?.step).toBe("refit");
  expect([fitsCharts(all), fitsCharts(selected)]).toEqual([false, true]);
  expect(groupByStep(all).map(([id]) => id)).toEqual(["fit[*].a", "refit"]);
});
