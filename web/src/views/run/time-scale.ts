// The time axis of a timeline. Times are in milliseconds.

export interface Interval {
  start: number;
  end: number;
}

export interface TimeScale extends Interval {
  /** Round distances from the start. */
  ticks: number[];
}

const [SECOND, MINUTE, HOUR, DAY] = [1000, 60_000, 3_600_000, 86_400_000];
const multiples = (unit: number, factors: number[]) => factors.map((factor) => factor * unit);
const TICK_STEPS = [
  ...[1, 2, 5, 10, 20, 50, 100, 200, 500],
  ...multiples(SECOND, [1, 2, 5, 10, 15, 30]),
  ...multiples(MINUTE, [1, 2, 5, 10, 15, 30]),
  ...multiples(HOUR, [1, 2, 3, 6, 12]),
];
const MIN_TICK_PIXELS = 72;
const MAX_TICKS = 10;
/** A shorter axis would be rescaled all the time while a run starts. */
const MIN_GROWING_LENGTH = 10 * SECOND;

/** An interval that is still growing gets room up to the next tick, so the bars rarely move. */
export function timeScale({ start, end }: Interval, width: number, isGrowing: boolean): TimeScale {
  const needed = Math.max(end - start, isGrowing ? MIN_GROWING_LENGTH : 1);
  const smallest = needed / Math.max(2, Math.min(width / MIN_TICK_PIXELS, MAX_TICKS));
  const step = TICK_STEPS.find((each) => each >= smallest) ?? Math.ceil(smallest / DAY) * DAY;
  const count = Math.ceil(needed / step);
  return {
    start,
    end: start + (isGrowing ? count * step : needed),
    ticks: Array.from({ length: count }, (_, index) => index * step),
  };
}

/** Where a time is on the axis, from 0 to 1. Clocks differ, so times outside it are clamped. */
export const positionOf = (time: number, { start, end }: Interval) =>
  Math.min(Math.max((time - start) / (end - start), 0), 1);

/** `0`, `50ms`, `1.5s`, `2m`, `2m30s` or `1d12h`. */
export function formatTick(offset: number): string {
  if (offset === 0) return "0";
  if (offset < SECOND) return `${offset}ms`;
  const parts = [
    [Math.floor(offset / DAY), "d"],
    [Math.floor((offset % DAY) / HOUR), "h"],
    [Math.floor((offset % HOUR) / MINUTE), "m"],
    [(offset % MINUTE) / SECOND, "s"],
  ] as const;
  return parts.map(([count, unit]) => (count ? `${count}${unit}` : "")).join("");
}
