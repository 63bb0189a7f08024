import { expect, test } from "@playwright/test";
import { distanceToReveal, fit, MARGIN, open, pan, READABLE_SCALE, zoom } from "./viewport";

const frame = { width: 1000, height: 400 };
const wide = { width: 8000, height: 100 };

test("small content is centred and not enlarged", () => {
  expect(open({ width: 200, height: 100 }, frame)).toEqual({ x: 400, y: 150, scale: 1 });
});

test("large content opens readable at its target, and fits on request", () => {
  expect(open(wide, frame)).toMatchObject({ x: MARGIN, scale: READABLE_SCALE });
  const { x, scale } = open(wide, frame, { x: 3900, y: 0, width: 200, height: 50 });
  expect(x + 4000 * scale).toBe(500);
  expect(fit(wide, frame).scale * wide.width).toBeCloseTo(frame.width - 2 * MARGIN);
});

test("zooming keeps the point under the pointer, and panning cannot lose the content", () => {
  const view = { x: -100, y: 150, scale: 1 };
  expect(zoom(view, 2, { x: 300, y: 200 }, wide, frame)).toEqual({ x: -500, y: 100, scale: 2 });
  expect(pan(view, { x: 9999, y: -9999 }, wide, frame)).toEqual({ x: 500, y: 100, scale: 1 });
});

test("only what is hidden is moved into the frame", () => {
  const target = { x: 1100, y: 5, width: 100, height: 50 };
  expect(distanceToReveal(target, frame)).toEqual({ x: -200 - MARGIN, y: 0 });
  expect(distanceToReveal({ ...target, x: -50 }, frame)).toEqual({ x: 50 + MARGIN, y: 0 });
});
