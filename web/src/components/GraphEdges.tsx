import { useId } from "preact/hooks";
import { classes } from "@/lib/classes";
import type { Layout } from "@/lib/graph-layout";
import styles from "./GraphEdges.module.css";

/** The arrows of a graph that `layOut` has placed. */
export function GraphEdges({ width, height, edges }: Layout<unknown>) {
  const arrow = useId();
  return (
    <svg class={styles.edges} width={width} height={height} aria-hidden="true">
      <marker
        id={arrow}
        viewBox="0 0 8 8"
        refX="8"
        refY="4"
        markerWidth="4.5"
        markerHeight="4.5"
        orient="auto"
      >
        <path d="M0,0 L8,4 L0,8 Z" fill="currentcolor" stroke="none" />
      </marker>
      {edges.map(({ from, to, isDashed, path }) => (
        <path
          key={`${from}\n${to}`}
          class={classes(isDashed && styles.dashed)}
          d={path}
          marker-end={`url(#${arrow})`}
        />
      ))}
    </svg>
  );
}
