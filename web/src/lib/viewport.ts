// The geometry of panning and zooming.

export interface Point {
  x: number;
  y: number;
}

export interface Size {
  width: number;
  height: number;
}

export type Rect = Point & Size;

/** Where the origin of the content is in its frame, and how much the content is enlarged. */
export interface View extends Point {
  scale: number;
}

/** The space between the content and the edges of its frame. */
export const MARGIN = 24;
/** Text is hard to read below this scale. */
export const READABLE_SCALE = 0.75;
const MIN_SCALE = 0.25;
const MAX_SCALE = 2;

const clamp = (value: number, low: number, high: number) => Math.min(Math.max(value, low), high);

/** The scale at which all content is visible. It never enlarges. */
export function fittingScale(content: Size, frame: Size): number {
  const ratio = (side: keyof Size) => Math.max(frame[side] - 2 * MARGIN, 1) / (content[side] || 1);
  return Math.min(1, ratio("width"), ratio("height"));
}

export const openingScale = (content: Size, frame: Size) =>
  Math.max(fittingScale(content, frame), READABLE_SCALE);

/** Centres content that fits, and otherwise leaves no more than the margin empty. */
export function settle({ x, y, scale }: View, content: Size, frame: Size): View {
  const place = (offset: number, side: keyof Size) => {
    const free = frame[side] - content[side] * scale;
    return free >= MARGIN ? free / 2 : clamp(offset, free - MARGIN, MARGIN);
  };
  return { x: place(x, "width"), y: place(y, "height"), scale };
}

export const fit = (content: Size, frame: Size) =>
  settle({ x: 0, y: 0, scale: fittingScale(content, frame) }, content, frame);

/** Shows everything if that is readable, and otherwise the surroundings of `target`. */
export function open(content: Size, frame: Size, target?: Rect): View {
  const scale = openingScale(content, frame);
  const centre = (axis: keyof Point, side: keyof Size) =>
    target
      ? Math.max((frame[side] - target[side] * scale) / 2, MARGIN) - target[axis] * scale
      : MARGIN;
  return settle({ x: centre("x", "width"), y: centre("y", "height"), scale }, content, frame);
}

/** Moves the content, but not past the centre of the frame, so that it cannot get lost. */
export function pan({ x, y, scale }: View, by: Point, content: Size, frame: Size): View {
  const limit = (offset: number, side: keyof Size) =>
    clamp(offset, frame[side] / 2 - content[side] * scale, frame[side] / 2);
  return { x: limit(x + by.x, "width"), y: limit(y + by.y, "height"), scale };
}

/** Changes the scale, while the content at the point `around` of the frame stays there. */
export function zoom(view: View, factor: number, around: Point, content: Size, frame: Size): View {
  const smallest = Math.min(MIN_SCALE, fittingScale(content, frame));
  const scale = clamp(view.scale * factor, smallest, MAX_SCALE);
  const growth = scale / view.scale - 1;
  const by = { x: (view.x - around.x) * growth, y: (view.y - around.y) * growth };
  return pan({ ...view, scale }, by, content, frame);
}

/** The shortest move that brings a rectangle, in the coordinates of the frame, into it. */
export function distanceToReveal(target: Rect, frame: Size): Point {
  const distance = (axis: keyof Point, side: keyof Size) => {
    const [before, after] = [target[axis], frame[side] - target[axis] - target[side]];
    if (before >= 0 && after >= 0) return 0;
    return Math.max(MARGIN - before, Math.min(after - MARGIN, 0));
  };
  return { x: distance("x", "width"), y: distance("y", "height") };
}

const AREA_STEP = 192;

/** The visible content and its surroundings. It changes only in large steps. */
export function nearbyArea(view: View, frame: Size): Rect {
  const step = AREA_STEP / 2 ** Math.min(0, Math.ceil(Math.log2(view.scale)));
  const start = (axis: keyof Point) => (Math.floor(-view[axis] / view.scale / step) - 1) * step;
  const length = (side: keyof Size) => (Math.ceil(frame[side] / view.scale / step) + 3) * step;
  return { x: start("x"), y: start("y"), width: length("width"), height: length("height") };
}

export const overlaps = (a: Rect, b: Rect) =>
  a.x <= b.x + b.width && b.x <= a.x + a.width && a.y <= b.y + b.height && b.y <= a.y + a.height;
