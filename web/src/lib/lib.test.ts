import { expect, test } from "@playwright/test";
import { formatDuration, formatJson, formatRelative, formatSize } from "./format";
import { ancestorsOf, lastSegment } from "./paths";
import { parseRoute, urls } from "./router";
import { stateOf } from "./states";

test("durations are formatted like those of the CLI", () => {
  const durations = [-5, 8, 250, 41_900, 192_000, 7_500_000, 90_000_000];
  expect(durations.map(formatDuration).join(" ")).toBe("0ms 8ms 0.2s 41s 3m12s 2h05m 1d01h");
});

test("times within a day are relative", () => {
  expect(formatRelative(0, 300_000)).toBe("5 min ago");
  expect(formatRelative(7_300_000, 0)).toBe("in 2 h");
});

test("sizes use binary units", () => {
  expect([0, 1, 1536].map(formatSize)).toEqual(["0 bytes", "1 byte", "1.5 KiB"]);
});

test("only fractions are rounded", () => {
  const values = ["0.123456", "12345678901234567890", '"a.b"', '"trunca', "[1.23456]", "true"];
  const expected = ["0.1235", "12345678901234567890", "a.b", '"trunca', "[1.23456]", "true"];
  expect(values.map(formatJson)).toEqual(expected);
});

test("a route survives any name", () => {
  const name = "a/b?c#d%e [1].é";
  expect(parseRoute(urls.step("r", name, { file: name, tab: "" }))).toEqual({
    segments: ["run", "r", name],
    query: { file: name },
  });
  expect(parseRoute("#/run/%").segments).toEqual(["run", "%"]);
});

test("a step path is split at composites and frames", () => {
  expect(ancestorsOf("each[3].fit")).toEqual(["each", "each[3]"]);
  expect(["a", "each[3]", "each[3].fit"].map(lastSegment)).toEqual(["a", "[3]", "fit"]);
});

test("all enums of the API map to one set of states", () => {
  expect(stateOf("RUN_STATE_AWAITING_APPROVAL")).toBe("approval");
  expect(stateOf("NODE_STATUS_LEASED")).toBe("running");
  expect(stateOf(undefined)).toBe("waiting");
});
