import { expect, test } from "@playwright/test";
import { splitSubject } from "./causes";
import { joinMetrics } from "./metric-rows";
import { formatDelta, formatValues } from "./values";

test("formatting never hides a difference", () => {
  expect(formatValues(["0.123456", undefined])).toEqual(["0.1235", undefined]);
  expect(formatValues(["0.123456", "0.123457"])).toEqual(["0.123456", "0.123457"]);
  expect(formatValues(["1234567890e1", '""'])).toEqual(["1234567890e1", '""']);
  expect(formatValues(['"1"', "1"])).toEqual(['"1"', "1"]);
});

test("a large value is described", () => {
  const reference = `{"dagmar_value": "${"a".repeat(64)}", "bytes": 2048}`;
  expect(formatValues([reference, "1"])).toEqual(["large value aaaaaaaa (2.0 KiB)", "1"]);
});

test("only numbers that differ have a delta", () => {
  expect(formatDelta(["-2", "-1"])).toBe("+1 (50.0%)");
  expect(formatDelta(["0", "-0.5"])).toBe("−0.5");
  expect(formatDelta(["1", "1.0"])).toBeUndefined();
  expect(formatDelta(["1", '"NaN"'])).toBeUndefined();
});

test("a subject is split at the name of its cause", () => {
  const split = (subject: string, name: string) => splitSubject({ name, difference: { subject } });
  expect(split("parameter file a b", "a b")).toEqual({ noun: "parameter file", name: "a b" });
  expect(split("worker", "worker")).toEqual({ noun: "worker" });
});

test("metrics are joined by step and name, with the items of maps last", () => {
  const attempt = (step: string, name: string, rate = "1") => ({
    step,
    metrics: [{ name }],
    argumentsJson: { rate },
  });
  const rows = joinMetrics([
    [attempt("each[0].fit", "loss"), attempt("test", "old")],
    [attempt("each[0].fit", "loss", "2"), attempt("test", "new")],
  ]);
  expect(rows.map(({ step, name, changedArguments }) => [step, name, ...changedArguments])).toEqual(
    [
      ["test", "new"],
      ["test", "old"],
      ["each[0].fit", "loss", "rate 1 → 2"],
    ],
  );
});
