import { expect, test } from "@playwright/test";
import { nextSort, parseSort, valueColumns } from "./item-columns";

test("a click sorts by a column, and the next one reverses the order", () => {
  const click = (current: string | undefined, column: string) =>
    nextSort(parseSort(current), column);
  expect(click(undefined, "metric.loss")).toBe("-metric.loss");
  expect(click("-metric.loss", "metric.loss")).toBe("metric.loss");
  expect(click("metric.loss", "argument.rate")).toBe("argument.rate");
  expect(click("index", "state")).toBeUndefined();
});

test("columns tolerate missing values, NaN and any name", () => {
  const items = ["1", "3", "2", '"NaN"'].map((loss) => ({
    argumentsJson: { kernel: '"rbf"' },
    metricsJson: { loss },
  }));
  const [kernel, loss, inherited] = valueColumns({
    items,
    argumentNames: ["kernel"],
    metricNames: ["loss", "constructor"],
  });
  expect(kernel).toMatchObject({ id: "argument.kernel", isNumeric: false, range: undefined });
  expect(loss).toMatchObject({ id: "metric.loss", isNumeric: true, range: { min: 1, max: 3 } });
  expect(inherited?.jsonOf({ metricsJson: { loss: "1" } })).toBeUndefined();
});
