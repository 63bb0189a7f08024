import { useMemo } from "preact/hooks";
import { call } from "@/api/client";
import { useCall } from "@/api/queries";
import type { Alias, PipelineSummary } from "@/api/schema";
import { GraphEdges } from "@/components/GraphEdges";
import { PanZoom } from "@/components/PanZoom";
import { StatusIcon } from "@/components/Status";
import { formatTarget } from "@/lib/aliases";
import { capitalize } from "@/lib/format";
import { type Edge, layOut } from "@/lib/graph-layout";
import { listNotDone, pipelineState } from "@/lib/partitions";
import { urls } from "@/lib/router";
import { STATES, type State } from "@/lib/states";
import { formatList } from "@/lib/triggers";
import type { Rect } from "@/lib/viewport";
import { useEachRun } from "@/views/pipeline/queries";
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

/** The aliases that the pipelines refer to, and for each the pipeline of the run that it points to. */
function useAliases(pipelines: PipelineSummary[]) {
  const names = new Set(pipelines.flatMap(({ referencedAliases = [] }) => referencedAliases));
  const listed = useCall("RunService/ListAliases", {}, { enabled: names.size > 0, poll: true });
  const aliases = listed.data?.aliases?.filter(({ name = "" }) => names.has(name)) ?? [];
  const runs = useEachRun("progress", aliases, (runId, signal) =>
    call("RunService/GetProgress", { runId, maxSteps: 1 }, signal),
  );
  const sourceOf = ({ runId = "" }: Alias) => runs.data?.get(runId)?.summary?.pipeline;
  return { names, aliases, sourceOf };
}

function edgesTo(pipeline: PipelineSummary): Edge[] {
  const {
    name: to = "",
    upstream = [],
    referencedPipelines = [],
    referencedAliases = [],
  } = pipeline;
  const referenced = [...referencedPipelines, ...referencedAliases];
  return [
    ...upstream.map((from) => ({ from, to })),
    ...referenced
      .filter((from) => !upstream.includes(from))
      .map((from) => ({ from, to, isDashed: true })),
  ];
}

/** Pipelines and aliases with their status, and an arrow to each from what it is built from. */
export function PipelineGraph({ pipelines, isPartial }: PipelineGraphProps) {
  const { names, aliases, sourceOf } = useAliases(pipelines);
  const edges = pipelines.flatMap(edgesTo);
  for (const alias of aliases) {
    const from = sourceOf(alias);
    if (from) edges.push({ from, to: alias.name ?? "", isDashed: true });
  }
  // biome-ignore lint/correctness/useExhaustiveDependencies: a change of status moves nothing
  const layout = useMemo(() => layOutPipelines(edges), [JSON.stringify(edges)]);
  const describe = (id: string) =>
    names.has(id)
      ? describeAlias(aliases.find(({ name }) => name === id))
      : describePipeline(
          id,
          pipelines.find(({ name }) => name === id),
          isPartial,
        );
  return (
    <PanZoom label="Graph of pipelines" width={layout.width} height={layout.height}>
      <GraphEdges {...layout} />
      {layout.nodes.map(({ node: { id }, box }) => (
        <Node
          key={id}
          name={id}
          sources={edges.filter(({ to }) => to === id).map(({ from }) => from)}
          box={box}
          {...describe(id)}
        />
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
  if (state === "unbuilt") return "no runs yet";
  return partitionCounts ? "current" : `latest run ${STATES[state].label}`;
}

interface Description {
  /** Absent for something that does not exist, or is not listed. */
  state?: State;
  detail: string;
  href?: string;
}

function describePipeline(
  name: string,
  pipeline: PipelineSummary | undefined,
  isPartial: boolean,
): Description {
  const href = urls.pipeline(name);
  if (!pipeline) return { detail: isPartial ? "Not listed here" : "Not deployed", href };
  const data = describeData(pipeline);
  const detail = capitalize(pipeline.pausedBy ? `paused, ${data}` : data);
  return { state: pipelineState(pipeline), detail, href };
}

function describeAlias(alias?: Alias): Description {
  if (!alias) return { detail: "Not set" };
  const { problem, runId, step } = alias;
  const href = urls.step(runId, step);
  const target = formatTarget(alias);
  if (!problem) return { state: "done", detail: target, href };
  if (problem.stale) return { state: "stale", detail: `Stale: ${problem.reason}`, href };
  return { state: "failed", detail: `Invalidated: ${target}`, href };
}

interface NodeProps extends Description {
  name: string;
  /** Where its arrows come from, for those who cannot see them. */
  sources: string[];
  box: Rect;
}

function Node({ name, state, detail, href, sources, box: { x, y, width, height } }: NodeProps) {
  const lines = [name, detail, sources.length > 0 && `From ${formatList(sources)}`];
  return (
    <a
      class={styles.node}
      href={href}
      title={lines.filter(Boolean).join("\n")}
      data-tone={state && STATES[state].tone}
      style={{ left: `${x}px`, top: `${y}px`, width: `${width}px`, height: `${height}px` }}
    >
      {state && <StatusIcon state={state} />}
      <strong class="truncate">{name}</strong>
      <small class="truncate">{detail}</small>
    </a>
  );
}
