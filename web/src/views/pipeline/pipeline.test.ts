import { expect, test } from "@playwright/test";
import { dateAxis, partitionColumn } from "./columns";
import { changedValues, parameterFields, splitOffset } from "./parameters";
import { contains, toggle } from "./ranges";
import { metricCharts, runDurations, summariseMetrics } from "./trends";

test("the Run form sends only changed and required values", () => {
  const fields = parameterFields({
    pipeline: { partitionName: "day", partitionPeriod: "day" },
    parameters: [{ name: "region", json: '"eu"' }],
    declaredParameters: [
      { name: "region", kind: "PARAMETER_KIND_STRING" },
      { name: "seed", kind: "PARAMETER_KIND_INTEGER", default: "9007199254740993" },
      { name: "full", kind: "PARAMETER_KIND_BOOLEAN" },
      { name: "day", kind: "PARAMETER_KIND_DATE", isBound: true },
    ],
  });
  expect(fields.map(({ name, initial }) => `${name}=${initial}`)).toEqual([
    "day=",
    "full=false",
    "region=eu",
    "seed=9007199254740993",
  ]);
  const edits = new Map(Object.entries({ region: "eu", seed: "1", day: "" }));
  expect(changedValues(fields, edits)).toEqual({ full: "false", seed: "1" });
});

test("an offset is separated from its time", () => {
  expect(splitOffset("2026-12-01T06:00:00+01:00")).toEqual(["2026-12-01T06:00:00", "+01:00"]);
  expect(splitOffset("2026-12-01T06:00")).toEqual(["2026-12-01T06:00", ""]);
});

test("clicks grow and shrink a selection without leaving gaps", () => {
  const keys = ["2026-01-01", "2026-01-02", "2026-01-03"];
  const [a = "", b = "", c = ""] = keys;
  expect(toggle(undefined, b, keys)).toEqual([b, b]);
  expect(toggle([c, c], a, keys)).toEqual([a, c]);
  expect(toggle([a, c], a, keys)).toEqual([b, c]);
  expect(toggle([a, c], c, keys)).toEqual([a, b]);
  expect(toggle([b, b], b, keys)).toBeUndefined();
});

test("the hour that repeats when the clocks change is a partition of its own", () => {
  const [summer, winter] = ["2026-10-25T02:00:00+02:00", "2026-10-25T02:00:00+01:00"];
  expect(contains([summer, summer], winter)).toBe(false);
  expect(contains([summer, winter], winter)).toBe(true);
});

test("days are grouped by month, and hours by day", () => {
  const axis = (period: string, ...keys: string[]) =>
    dateAxis(
      keys.map((key) => partitionColumn({ key }, period)),
      period,
    );
  const days = axis("day", "2026-11-30", "2026-12-01", "2026-12-02");
  expect(days.groups.map(({ span }) => span)).toEqual([1, 2]);
  expect(days.labels.map((lines) => lines[1])).toEqual(["30", "1", "2"]);
  const hours = axis("hour", "2026-12-01T23:00:00+09:00", "2026-12-02T00:00:00+09:00");
  expect(hours.groups).toHaveLength(2);
  expect(hours.labels).toEqual([["23h"], ["00h"]]);
});

test("the items of a map are summarised by their mean and their range", () => {
  const attempts = ["1", "3", '"NaN"'].map((lastJson, index) => ({
    step: `each[${index}].fit`,
    status: "ATTEMPT_STATUS_SUCCEEDED" as const,
    metrics: [{ name: "loss", lastJson }],
  }));
  const [chart] = metricCharts([undefined, summariseMetrics(attempts)]);
  expect(chart?.title).toBe("loss in each[*].fit");
  expect(chart?.series.map(({ points }) => points.map(([, y]) => y))).toEqual([
    [null, 2],
    [null, 3],
    [null, 1],
  ]);
});

test("the duration of a retry is not plotted as that of its run", () => {
  const run = {
    status: "RUN_STATUS_SUCCEEDED",
    state: "RUN_STATE_SUCCEEDED",
    submitTime: "2026-12-01T06:00:00Z",
    endTime: "2026-12-01T06:00:02Z",
  } as const;
  expect(runDurations([run, { ...run, generation: 1 }]).points).toEqual([
    [0, 2000],
    [1, null],
  ]);
});
