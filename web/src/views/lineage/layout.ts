import { Graph, layout, type Point } from "@dagrejs/dagre";
import type { Rect } from "@/lib/viewport";
import type { GraphEdge, GraphNode, LineageGraph } from "./graph";

const NODE_WIDTH = 184;
const NODE_HEIGHTS = { file: 50, step: 66 };
/** Keeps an output next to the step that wrote it. */
const OUTPUT_WEIGHT = 4;
const MARGIN = 8;

export interface Layout {
  width: number;
  height: number;
  nodes: { node: GraphNode; box: Rect }[];
  edges: (GraphEdge & { path: string })[];
}

/** A line through the points that is horizontal at each of them. */
function curveThrough(points: Point[]): string {
  const segments = points.map(({ x, y }, index) => {
    const previous = points[index - 1];
    if (!previous) return `M${x},${y}`;
    const middle = (previous.x + x) / 2;
    return `C${middle},${previous.y} ${middle},${y} ${x},${y}`;
  });
  return segments.join("");
}

const sidesOf = ({ x, y }: Point): [Point, Point] => [
  { x: x - NODE_WIDTH / 2, y },
  { x: x + NODE_WIDTH / 2, y },
];

/** Places the nodes from left to right. */
export function layOut({ nodes, edges }: LineageGraph): Layout {
  const graph = new Graph();
  graph.setGraph({ rankdir: "LR", nodesep: 16, ranksep: 48, marginx: MARGIN, marginy: MARGIN });
  for (const { id, kind } of nodes) {
    graph.setNode(id, { width: NODE_WIDTH, height: NODE_HEIGHTS[kind] });
  }
  const fileIds = new Set(nodes.filter(({ kind }) => kind === "file").map(({ id }) => id));
  for (const { from, to } of edges) {
    graph.setEdge(from, to, { weight: fileIds.has(to) ? OUTPUT_WEIGHT : 1 });
  }
  layout(graph);

  const routed = edges.map((edge) => {
    // Between its ends, an edge has points that alternate between gaps and columns of nodes.
    const inner: Point[] = graph.edge(edge.from, edge.to).points.slice(1, -1);
    const crossings = inner.filter((_, index) => index % 2 === 1).flatMap(sidesOf);
    const [start, end] = [sidesOf(graph.node(edge.from))[1], sidesOf(graph.node(edge.to))[0]];
    return { edge, points: [start, ...crossings, end] };
  });
  // The bounds of the layout leave out the edges that pass above or below all nodes.
  const levels = routed.flatMap(({ points }) => points.map(({ y }) => y));
  const top = levels.reduce((min, y) => Math.min(min, y - MARGIN), 0);
  const bottom = levels.reduce((max, y) => Math.max(max, y + MARGIN), graph.graph().height ?? 0);
  const lower = ({ x, y }: Point) => ({ x, y: y - top });
  const placed = nodes.map((node) => {
    const { x, y, width, height }: Rect = graph.node(node.id);
    return { node, box: { x: x - width / 2, y: y - top - height / 2, width, height } };
  });
  return {
    width: graph.graph().width,
    height: bottom - top,
    // The keyboard visits the nodes in this order.
    nodes: placed.sort((a, b) => a.box.x - b.box.x || a.box.y - b.box.y),
    edges: routed.map(({ edge, points }) => ({ ...edge, path: curveThrough(points.map(lower)) })),
  };
}
