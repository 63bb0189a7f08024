import { expect, test } from "@playwright/test";
import type { NamedValue } from "@/api/schema";
import { describeArtifact, describeValue, visibleMetrics, visibleValues } from "./values";

test("references are described at any depth", () => {
  const file = '{"dagmar_data": "file", "name": "a.csv", "sha256": "00", "size": 2048}';
  expect(describeValue(file)).toBe("a.csv (2.0 KiB)");
  expect(describeValue(`[{"dagmar_object": {"a": 1, "b": 2}, "pickle": "gAU="}, ${file}]`)).toBe(
    '[{"a": 1, "b": 2}, "a.csv (2.0 KiB)"]',
  );
});

test("other values keep their digits", () => {
  expect(describeValue("[1.0, 12345678901234567890]")).toBe("[1.0, 12345678901234567890]");
  expect(describeValue('"caf\\u00e9"')).toBe("café");
  expect(describeValue(String.raw`["\u00e9\u0007\\u00e9"]`)).toBe(String.raw`["é\u0007\\u00e9"]`);
  expect(describeValue('"cut of')).toBe('"cut of');
});

test("files and directories have sizes", () => {
  expect(describeArtifact({ path: "a.csv", size: 8 }).size).toBe("8 bytes");
  const directory = { fileCount: 3 };
  expect(describeArtifact({ path: "out", sha256: "11", size: 1024, directory })).toEqual({
    path: "out",
    name: "out/",
    sha256: "11",
    size: "3 files, 1.0 KiB",
  });
});

test("hidden values and repeated metrics are left out", () => {
  const outputs: NamedValue[] = [{ name: "_state" }, { name: "score" }];
  const metadata = { metrics: { lastValues: { score: {}, loss: {}, _step: {} } } };
  const visible = [...visibleValues(outputs), ...visibleMetrics({ outputs, metadata })];
  expect(visible.map(({ name }) => name)).toEqual(["score", "loss"]);
});
