import { expect, test } from "@playwright/test";
import { pairLines, parseHunks, splitAtChange } from "./unified-diff";

test("each hunk restarts the line numbers", () => {
  const lines = parseHunks(
    "@@ -3,2 +3,3 @@\n \n--- a\n+b\n+c\n@@ -9 +10 @@\n z\n\\ 4 more lines\n",
  );
  expect(lines.filter(({ kind }) => kind !== "gap")).toEqual([
    { kind: "context", text: "", oldNumber: 3, newNumber: 3 },
    { kind: "removed", text: "-- a", oldNumber: 4 },
    { kind: "added", text: "b", newNumber: 4 },
    { kind: "added", text: "c", newNumber: 5 },
    { kind: "context", text: "z", oldNumber: 9, newNumber: 10 },
    { kind: "remark", text: "4 more lines" },
  ]);
});

test("lines are paired only in blocks of equal length", () => {
  const pairs = pairLines(parseHunks("-a\n+b\n+c\n x\n-d\n+e\n"));
  expect([...pairs].map(([line, other]) => line.text + other.text)).toEqual(["de", "ed"]);
});

test("a change covers whole words", () => {
  expect(splitAtChange("f(n=1500)", "f(n=2000)")).toEqual(["f(n=", "1500", ")"]);
  expect(splitAtChange("a a", "a a a")).toEqual(["a a", "", ""]);
});
