import { expect, test } from "@playwright/test";
import { nodeIdOf } from "@/lib/paths";
import { curveOf, findStart, listTopLevelMaps } from "./diagram";

test("an edge is a curve that ends at the base of its arrowhead", () => {
  expect(curveOf({ points: [0, 50, 46, 10] })).toMatchObject({
    line: "M0 50C20 50 20 10 40 10",
    arrow: "M46 10L40 6.5v7z",
    bounds: { x: 0, y: 10, width: 46, height: 40 },
  });
});

test("a graph starts at the failed step, not at the group around it", () => {
  const start = findStart([
    { id: "busy", status: "NODE_STATUS_LEASED" },
    { id: "each", status: "NODE_STATUS_FAILED", isGroup: true },
    { id: "each[*].fit", status: "NODE_STATUS_FAILED" },
  ]);
  expect(start?.id).toBe(nodeIdOf("each[12].fit"));
});

test("top-level maps with failures are listed first", () => {
  const kind = "STEP_KIND_MAP";
  const maps = listTopLevelMaps([
    { id: "fine", kind, counts: { succeeded: 2 } },
    { id: "fine[*].nested", kind, counts: { failed: 1 } },
    { id: "unreached", kind, counts: {} },
    { id: "broken", kind, counts: { failed: 1 } },
  ]);
  expect(maps.map(({ id }) => id)).toEqual(["broken", "fine"]);
});
