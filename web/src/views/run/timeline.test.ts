import { expect, test } from "@playwright/test";
import type { AttemptRecord, TimelineRow } from "@/api/schema";
import { formatTick, timeScale } from "./time-scale";
import { barsOf, extentOf, isKept, rowState } from "./timeline-bars";

const DAY = 86_400;
const at = (seconds: number) => new Date(seconds * 1000).toISOString();
const attempt = (start: number, status: AttemptRecord["status"]): AttemptRecord => ({
  startTime: at(start),
  duration: "2s",
  status,
});

test("ticks are round, and fewer on a narrow axis", () => {
  const labels = (end: number, width: number) =>
    timeScale({ start: 0, end }, width, false).ticks.map(formatTick).join(" ");
  expect(labels(1700, 300)).toBe("0 500ms 1s 1.5s");
  expect(labels(170_000, 600)).toBe("0 30s 1m 1m30s 2m 2m30s");
  expect(labels(170_000, 300)).toBe("0 1m 2m");
  expect(labels(7 * DAY * 1000, 300)).toBe("0 2d 4d 6d");
  expect(labels(0, 0)).toBe("0");
});

test("a growing axis ends at the next tick", () => {
  expect(timeScale({ start: 0, end: 61_000 }, 600, true).end).toBe(70_000);
});

test("a step waits before each attempt", () => {
  const row: TimelineRow = {
    status: "NODE_STATUS_LEASED",
    readyTime: at(0),
    attempts: [attempt(1, "ATTEMPT_STATUS_FAILED"), attempt(5, "ATTEMPT_STATUS_RUNNING")],
  };
  const bars = barsOf(row, "running", { since: Number.NEGATIVE_INFINITY, now: 9000 });
  expect(bars.map(({ state = "wait", start, end }) => `${state} ${start}-${end}`)).toEqual([
    "wait 0-1000",
    "failed 1000-3000",
    "wait 3000-5000",
    "running 5000-9000",
  ]);
});

test("a composite is cached only if all its steps are", () => {
  const state = (counts: TimelineRow["counts"]) => rowState({ cachedCount: 2, counts }, "done");
  expect(state({ succeeded: 2, skipped: 1 })).toBe("cached");
  expect(state({ succeeded: 3 })).toBe("done");
  expect(state({ succeeded: 2, failed: 1 })).toBe("done");
});

test("results and attempts from before a retry do not stretch the axis", () => {
  const retry = 3 * DAY;
  const common = { status: "NODE_STATUS_SUCCEEDED", readyTime: at(retry) } as const;
  const kept = { ...common, startTime: at(0), attempts: [attempt(0, "ATTEMPT_STATUS_SUCCEEDED")] };
  const repeated = {
    ...common,
    startTime: at(retry + 1),
    attempts: [attempt(2, "ATTEMPT_STATUS_FAILED"), attempt(retry + 1, "ATTEMPT_STATUS_SUCCEEDED")],
  };
  const since = retry * 1000;
  expect([kept, repeated].map((row) => isKept(row, since))).toEqual([true, false]);
  expect(extentOf([kept, repeated], { since, now: 0 })).toEqual({
    start: since,
    end: since + 3000,
  });
});
