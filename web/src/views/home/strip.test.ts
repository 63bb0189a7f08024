import { expect, test } from "@playwright/test";
import type { RunSummary } from "@/api/schema";
import { describePartition, toBars } from "./strip";

const at = (seconds: number) => new Date(seconds * 1000).toISOString();
const run = (runId: string, seconds?: number): RunSummary => ({
  runId,
  submitTime: at(0),
  status: seconds === undefined ? "RUN_STATUS_RUNNING" : "RUN_STATUS_SUCCEEDED",
  endTime: seconds === undefined ? undefined : at(seconds),
});

test("bars start with the oldest run, and a long live run does not change their scale", () => {
  const bars = toBars([run("live"), run("long", 30), run("short", 10), run("instant", 0)], 1e9);
  expect(bars.map(({ run, height }) => `${run.runId} ${height}`)).toEqual([
    "instant 0.25",
    "short 0.5",
    "long 1",
    "live 1",
  ]);
});

test("only the partition of a day has a weekday", () => {
  expect(describePartition("2026-12-22")).toMatch(/^2026-12-22 \(.+\)$/);
  expect(["2026-12", "2026-99-99"].map(describePartition)).toEqual(["2026-12", "2026-99-99"]);
});
