import { useMemo } from "preact/hooks";
import { useLiveRun } from "@/api/live-run";
import type { DiagramNode, GetDiagramResponse } from "@/api/schema";
import { Card } from "@/components/Page";
import { PanZoom, useNearbyArea } from "@/components/PanZoom";
import { nodeIdOf } from "@/lib/paths";
import { STATES, type State } from "@/lib/states";
import { overlaps, type Rect } from "@/lib/viewport";
import { boundsOf, curveOf, findStart, outlineOf } from "./diagram";
import { GraphNode } from "./GraphNode";
import styles from "./RunGraph.module.css";
import { setFolded, useFolded } from "./use-diagram";
import { useExplanations } from "./use-explanations";

/** Up to this many nodes are all rendered, so that the keyboard and searches reach them. */
const MAX_COMPLETE = 200;
/** So many nodes are in view only at a scale that is unreadable, so they are drawn as blocks. */
const MAX_DETAILED = 500;

/** The graph of the run on display. */
export function RunGraph({ diagram }: { diagram: GetDiagramResponse }) {
  const { width = 0, height = 0, nodes = [] } = diagram;
  const start = findStart(nodes);
  return (
    <Card flush>
      <PanZoom label="Graph" width={width} height={height} start={start && boundsOf(start)}>
        <Content diagram={diagram} />
      </PanZoom>
    </Card>
  );
}

function Content({ diagram: { nodes = [], edges } }: { diagram: GetDiagramResponse }) {
  const area = useNearbyArea();
  const folded = useFolded();
  const stateOfNode = useNodeState();
  const curves = useMemo(() => edges?.map(curveOf) ?? [], [edges]);
  const isShown = (bounds: Rect) => nodes.length <= MAX_COMPLETE || overlaps(bounds, area);
  const shown = nodes.filter((node) => isShown(boundsOf(node)));
  const toggle = ({ id = "", isFolded }: DiagramNode) =>
    setFolded(isFolded ? folded.filter((other) => other !== id) : [...folded, id]);
  if (shown.length > MAX_DETAILED) return <Blocks nodes={shown} stateOfNode={stateOfNode} />;
  return (
    <>
      {shown.map((node) => (
        <GraphNode
          key={node.id}
          node={node}
          state={stateOfNode(node)}
          onToggle={() => toggle(node)}
        />
      ))}
      <svg class={styles.drawing} aria-hidden="true">
        {curves
          .filter(({ bounds }) => isShown(bounds))
          .map(({ id, kind, line, arrow }) => (
            <g key={id} class={styles.edge} data-kind={kind}>
              <path class={styles.line} d={line} />
              <path d={arrow} />
            </g>
          ))}
      </svg>
    </>
  );
}

function useNodeState() {
  const { stepState } = useLiveRun();
  const approvals = useExplanations("").approvals.map(({ path = "" }) => nodeIdOf(path));
  return ({ id = "", status, kind, counts, cachedCount = 0 }: DiagramNode): State => {
    // A step in a map is cached only if all of its instances are.
    const isCached = cachedCount >= (counts?.succeeded ?? 0);
    const state = stepState({ path: id, status, kind, cachedCount: isCached ? cachedCount : 0 });
    return state === "waiting" && approvals.includes(id) ? "approval" : state;
  };
}

interface BlocksProps {
  nodes: DiagramNode[];
  stateOfNode: (node: DiagramNode) => State;
}

function Blocks({ nodes, stateOfNode }: BlocksProps) {
  const steps = nodes.filter(({ isGroup }) => !isGroup);
  return (
    <svg class={styles.drawing} aria-hidden="true">
      {[...Map.groupBy(steps, (node) => STATES[stateOfNode(node)].tone)].map(([tone, group]) => (
        <path key={tone} class={styles.block} data-tone={tone} d={group.map(outlineOf).join("")} />
      ))}
    </svg>
  );
}
