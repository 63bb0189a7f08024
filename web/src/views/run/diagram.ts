// What the graph of a run derives from its layout.

import type { DiagramEdge, DiagramNode } from "@/api/schema";
import { fansOut } from "@/components/step-kinds";
import { ancestorsOf } from "@/lib/paths";
import type { Point, Rect } from "@/lib/viewport";

export const boundsOf = ({ x = 0, y = 0, width = 0, height = 0 }: DiagramNode): Rect => ({
  x,
  y,
  width,
  height,
});

export const hasInstances = ({ id = "" }: DiagramNode) => id.includes("[*]");

/** The node to show first if the graph does not fit: a failed, running or waiting step. */
export function findStart(nodes: DiagramNode[]): DiagramNode | undefined {
  const find = (status: DiagramNode["status"]) =>
    nodes.find((node) => node.status === status && !node.isGroup);
  return (
    find("NODE_STATUS_FAILED") ??
    find("NODE_STATUS_LEASED") ??
    find("NODE_STATUS_WAITING") ??
    nodes[0]
  );
}

/** The maps outside other composites that have items, those with failures first. */
export function listTopLevelMaps(nodes: DiagramNode[]): DiagramNode[] {
  const isListed = ({ id = "", kind, counts = {} }: DiagramNode) =>
    fansOut(kind) && ancestorsOf(id).length === 0 && Object.values(counts).some(Boolean);
  const rank = ({ counts }: DiagramNode) => (counts?.failed ? 0 : 1);
  return nodes.filter(isListed).sort((a, b) => rank(a) - rank(b));
}

/** The rectangle of a node as SVG path data. */
export function outlineOf(node: DiagramNode): string {
  const { x, y, width, height } = boundsOf(node);
  return `M${x} ${y}h${width}v${height}h${-width}z`;
}

const ARROW_LENGTH = 6;
const ARROW_HALF_WIDTH = 3.5;

interface Curve {
  id: string;
  /** SVG path data. */
  line: string;
  arrow: string;
  bounds: Rect;
  kind: DiagramEdge["kind"];
}

/** A curve that is horizontal at each point of an edge, and ends in an arrowhead. */
export function curveOf({ source, target, points: numbers = [], kind }: DiagramEdge): Curve {
  const points: Point[] = [];
  for (let index = 0; index < numbers.length; index += 2) {
    points.push({ x: numbers[index] ?? 0, y: numbers[index + 1] ?? 0 });
  }
  const tip = points.pop() ?? { x: 0, y: 0 };
  const base = { x: tip.x - ARROW_LENGTH, y: tip.y };
  points.push(base);
  const segments = points.map(({ x, y }, index) => {
    const from = points[index - 1];
    if (!from) return `M${x} ${y}`;
    const middle = (from.x + x) / 2;
    return `C${middle} ${from.y} ${middle} ${y} ${x} ${y}`;
  });
  const ys = points.map(({ y }) => y);
  const [x, y] = [points[0]?.x ?? 0, Math.min(...ys)];
  return {
    id: `${source} ${target}`,
    line: segments.join(""),
    arrow: `M${tip.x} ${tip.y}L${base.x} ${base.y - ARROW_HALF_WIDTH}v${2 * ARROW_HALF_WIDTH}z`,
    bounds: { x, y, width: tip.x - x, height: Math.max(...ys) - y },
    kind,
  };
}
