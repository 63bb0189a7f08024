export interface Size {
  width: number;
  height: number;
}

const PIXELS_PER_UNIT = new Map([
  ["", 1],
  ["px", 1],
  ["pt", 96 / 72],
  ["pc", 16],
  ["em", 16],
  ["in", 96],
  ["cm", 96 / 2.54],
  ["mm", 96 / 25.4],
]);
const DEFAULT_SIZE = { width: 800, height: 500 };
const MAX_PIXELS = 16_000;

/** The size in pixels at which a browser draws the SVG document that starts with this text. */
export function svgSize(head: string): Size {
  const tag = /<svg\s[^<>]*/.exec(head)?.[0] ?? "";
  const attribute = (name: string) =>
    new RegExp(`\\s${name}\\s*=\\s*["']([^"']{0,100})`).exec(tag)?.[1]?.trim() ?? "";
  const pixels = (name: string) => {
    const [, amount, unit = ""] = /^([\d.]+)(\D*)$/.exec(attribute(name)) ?? [];
    return Number(amount) * (PIXELS_PER_UNIT.get(unit) ?? Number.NaN);
  };
  const [, , boxWidth, boxHeight] = attribute("viewBox").split(/[\s,]+/);
  const ratio = Number(boxWidth) / Number(boxHeight) || DEFAULT_SIZE.width / DEFAULT_SIZE.height;
  const width = pixels("width") || pixels("height") * ratio || DEFAULT_SIZE.width;
  const height = pixels("height") || width / ratio;
  const bound = (length: number) => Math.min(Math.max(1, Math.ceil(length)), MAX_PIXELS);
  return { width: bound(width), height: bound(height) };
}
