import { layOut } from "@/lib/graph-layout";
import type { LineageGraph } from "./graph";

const NODE_HEIGHTS = { file: 50, step: 66 };
/** Keeps an output next to the step that wrote it. */
const OUTPUT_WEIGHT = 4;

export function layOutLineage({ nodes, edges }: LineageGraph) {
  const fileIds = new Set(nodes.filter(({ kind }) => kind === "file").map(({ id }) => id));
  const weighted = edges.map(({ from, to, isValue }) => ({
    from,
    to,
    isDashed: isValue,
    weight: fileIds.has(to) ? OUTPUT_WEIGHT : 1,
  }));
  return layOut(nodes, weighted, ({ kind }) => NODE_HEIGHTS[kind]);
}
