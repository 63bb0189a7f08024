import type { ComponentChildren } from "preact";
import { lazy } from "../lazy";
import styles from "./Chart.module.css";
import type { ChartProps } from "./types";

export type { Series } from "./types";

/** A card with a line chart. */
export const Chart = lazy<ChartProps>(async () => (await import("./Chart")).Chart);

export const ChartGrid = ({ children }: { children: ComponentChildren }) => (
  <div class={styles.grid}>{children}</div>
);
