import type { ComponentChildren } from "preact";
/** Owner: run. A viewport for a flush Card that fits, zooms and pans HTML content of width × height pixels, in which children are positioned absolutely. */
export function PanZoom(_props: {
  label: string;
  width: number;
  height: number;
  controls?: ComponentChildren;
  children: ComponentChildren;
}) {
  return null;
}
