// Places the nodes and edges of a graph. Import it only from code that is loaded lazily.

import { Graph, layout, type Point } from "@dagrejs/dagre";
import type { Rect } from "./viewport";

const NODE_WIDTH = 184;
const MARGIN = 8;

export interface Edge {
  from: string;
  to: string;
  /** A heavier edge is kept shorter. The default is 1. */
  weight?: number;
  isDashed?: boolean;
}

export interface Layout<Node> {
  width: number;
  height: number;
  nodes: { node: Node; box: Rect }[];
  edges: (Edge & { path: string })[];
}

/** Dagre stores nodes in plain objects, where a name such as `constructor` is already taken. */
const keyOf = (id: string) => `node ${id}`;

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

/** Where an edge enters and leaves a column of nodes. `direction` is 1 for right and -1 for left. */
const sidesOf = ({ x, y }: Point, direction: number): [Point, Point] => [
  { x: x - (direction * NODE_WIDTH) / 2, y },
  { x: x + (direction * NODE_WIDTH) / 2, y },
];

/** Places the nodes from left to right. */
export function layOut<Node extends { id: string }>(
  nodes: Node[],
  edges: Edge[],
  heightOf: (node: Node) => number,
): Layout<Node> {
  const graph = new Graph();
  graph.setGraph({ rankdir: "LR", nodesep: 16, ranksep: 48, marginx: MARGIN, marginy: MARGIN });
  for (const node of nodes) {
    graph.setNode(keyOf(node.id), { width: NODE_WIDTH, height: heightOf(node) });
  }
  for (const { from, to, weight = 1 } of edges) {
    graph.setEdge(keyOf(from), keyOf(to), { weight });
  }
  layout(graph);

  const routed = edges.map((edge) => {
    const from = keyOf(edge.from);
    const to = keyOf(edge.to);
    // Between its ends, an edge has points that alternate between gaps and columns of nodes.
    const inner: Point[] = graph.edge(from, to).points.slice(1, -1);
    // The edge that closes a cycle points to the left.
    const direction = Math.sign(graph.node(to).x - graph.node(from).x);
    const sides = (centre: Point) => sidesOf(centre, direction);
    const crossings = inner.filter((_, index) => index % 2 === 1).flatMap(sides);
    const [start, end] = [sides(graph.node(from))[1], sides(graph.node(to))[0]];
    return { edge, points: [start, ...crossings, end] };
  });
  // The bounds of the layout leave out the edges that pass above or below all nodes.
  const levels = routed.flatMap(({ points }) => points.map(({ y }) => y));
  const top = levels.reduce((min, y) => Math.min(min, y - MARGIN), 0);
  const bottom = levels.reduce((max, y) => Math.max(max, y + MARGIN), graph.graph().height ?? 0);
  const lower = ({ x, y }: Point) => ({ x, y: y - top });
  const placed = nodes.map((node) => {
    const { x, y, width, height }: Rect = graph.node(keyOf(node.id));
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
