import { useMemo } from "preact/hooks";
import type { PipelineSummary } from "@/api/schema";
import { GraphEdges } from "@/components/GraphEdges";
import { PanZoom } from "@/components/PanZoom";
import { StatusIcon } from "@/components/Status";
import { capitalize } from "@/lib/format";
import { type Edge, layOut } from "@/lib/graph-layout";
import { listNotDone, pipelineState } from "@/lib/partitions";
import { urls } from "@/lib/router";
import { STATES } from "@/lib/states";
import type { Rect } from "@/lib/viewport";
import styles from "./PipelineGraph.module.css";

const NODE_HEIGHT = 56;

function layOutPipelines(edges: Edge[]) {
  const names = new Set(edges.flatMap(({ from, to }) => [from, to]));
  const nodes = [...names].map((id) => ({ id }));
  return layOut(nodes, edges, () => NODE_HEIGHT);
}

export interface PipelineGraphProps {
  pipelines: PipelineSummary[];
  /** Whether other pipelines may be deployed too. */
  isPartial: boolean;
}

/** Pipelines with their status, and an arrow to each from those that it depends on. */
export function PipelineGraph({ pipelines, isPartial }: PipelineGraphProps) {
  const edges = pipelines.flatMap(({ name = "", upstream = [] }) =>
    upstream.map((from) => ({ from, to: name })),
  );
  // biome-ignore lint/correctness/useExhaustiveDependencies: a change of status moves nothing
  const layout = useMemo(() => layOutPipelines(edges), [JSON.stringify(edges)]);
  const byName = new Map(pipelines.map((pipeline) => [pipeline.name, pipeline]));
  return (
    <PanZoom label="Graph of pipelines" width={layout.width} height={layout.height}>
      <GraphEdges {...layout} />
      {layout.nodes.map(({ node: { id }, box }) => (
        <Node key={id} name={id} pipeline={byName.get(id)} isPartial={isPartial} box={box} />
      ))}
    </PanZoom>
  );
}

function describeData(pipeline: PipelineSummary): string {
  const { partitionCounts, errors } = pipeline;
  if (errors?.length) return "cannot start its runs";
  const notDone = listNotDone(partitionCounts ?? {});
  if (notDone.length > 0) return notDone.map(({ text }) => text).join(", ");
  const state = pipelineState(pipeline);
  if (state === "unbuilt") return "nothing built yet";
  return partitionCounts ? "current" : `latest build ${STATES[state].label}`;
}

interface NodeProps {
  name: string;
  /** Absent for an upstream pipeline that is not deployed, or not among those listed. */
  pipeline?: PipelineSummary;
  isPartial: boolean;
  box: Rect;
}

function Node({ name, pipeline, isPartial, box: { x, y, width, height } }: NodeProps) {
  const state = pipeline && pipelineState(pipeline);
  const absence = isPartial ? "not listed here" : "not deployed";
  const data = pipeline ? describeData(pipeline) : absence;
  const detail = capitalize(pipeline?.pausedBy ? `paused, ${data}` : data);
  return (
    <a
      class={styles.node}
      href={urls.pipeline(name)}
      title={`${name}\n${detail}`}
      data-tone={state && STATES[state].tone}
      style={{ left: `${x}px`, top: `${y}px`, width: `${width}px`, height: `${height}px` }}
    >
      {state && <StatusIcon state={state} />}
      <strong class="truncate">{name}</strong>
      <small class="truncate">{detail}</small>
    </a>
  );
}
