// The steps of a lineage as a graph of bounded size, with only their data and code.

import type { LineageItem, LineageStep } from "@/api/schema";
import { groupBy } from "@/lib/group-by";
import { nodeIdOf } from "@/lib/paths";

/** Beyond this, the layout is slow and the result unreadable. */
const MAX_STEP_NODES = 40;
/** On each side of a step. */
const MAX_FILE_NODES = 5;

/** A step, or the same step in several items of a map. */
export interface StepNode {
  kind: "step";
  id: string;
  steps: [LineageStep, ...LineageStep[]];
}

/** A file or directory, or several that were folded together. */
export interface FileNode {
  kind: "file";
  id: string;
  label: string;
  items: [LineageItem, ...LineageItem[]];
  /** The run that produced it; undefined for a raw input. */
  runId?: string;
  isSubject: boolean;
}

export type GraphNode = StepNode | FileNode;

export interface GraphEdge {
  from: string;
  to: string;
  /** One step passed something other than a file to the other. */
  isValue: boolean;
}

export interface LineageGraph {
  nodes: GraphNode[];
  edges: GraphEdge[];
  omittedStepCount: number;
}

export const referenceOf = ({ runId, step = "" }: LineageStep) => `${runId}/${step}`;

export const hasContent = (item: LineageItem, sha256Prefix: string) =>
  item.artifact?.sha256?.startsWith(sha256Prefix.toLowerCase()) ?? false;

const contentKey = ({ name, artifact }: LineageItem) => `${artifact?.sha256} ${name}`;

/** The nodes for the outputs of a step, or for its raw inputs. */
function foldFiles(owner: StepNode, side: "inputs" | "outputs", subject: string): FileNode[] {
  const isRaw = side === "inputs";
  const files = owner.steps
    .flatMap((step) => step[side] ?? [])
    .filter(({ artifact, producers }) => artifact && !producers?.length);
  const distinct = [...groupBy(files, contentKey).values()].map(([item]) => item);
  const toNode = (label: string, items: FileNode["items"]): FileNode => {
    const isSingle = items.length === 1;
    const isSubject = isSingle && hasContent(items[0], subject);
    // Steps that read the same file share its node.
    const scope = isRaw && isSingle ? "raw" : `${owner.id} ${side}`;
    const id = `file ${scope} ${contentKey(items[0])}`;
    const runId = isRaw ? undefined : owner.steps[0].runId;
    return { kind: "file", id, label, items, runId, isSubject };
  };
  // The items of a map tend to number their files.
  const pattern = ({ name = "" }: LineageItem) =>
    owner.steps.length > 1 ? name.replace(/\d+/g, "*") : name;
  const groups = groupBy(distinct, (it) =>
    hasContent(it, subject) ? contentKey(it) : pattern(it),
  );
  const nodes = [...groups]
    .map(([key, items]) => {
      const { name = "" } = items[0];
      return toNode(items.every((item) => item.name === name) ? name : key, items);
    })
    .sort((a, b) => Number(b.isSubject) - Number(a.isSubject));
  const [first, ...rest] = nodes.slice(MAX_FILE_NODES - 1).flatMap(({ items }) => items);
  if (!first || nodes.length <= MAX_FILE_NODES) return nodes;
  return [...nodes.slice(0, MAX_FILE_NODES - 1), toNode("Other files", [first, ...rest])];
}

/** `subject` is the hash of the file whose lineage this is, or a prefix of it. */
export function buildGraph(steps: LineageStep[], subject: string): LineageGraph {
  const stepId = (reference: string) => `step ${nodeIdOf(reference)}`;
  const stepNodes = [...groupBy(steps, (step) => stepId(referenceOf(step)))]
    .slice(0, MAX_STEP_NODES)
    .map(([id, members]): StepNode => ({ kind: "step", id, steps: members }));
  const nodes = new Map<string, GraphNode>(stepNodes.map((node) => [node.id, node]));
  const edges = new Map<string, GraphEdge>();
  const connect = (from: string, to: string, isValue = false) =>
    edges.set(`${from}\n${to}`, { from, to, isValue });

  const written = new Map<string, FileNode>();
  for (const node of stepNodes) {
    for (const file of foldFiles(node, "inputs", subject)) {
      nodes.set(file.id, file);
      connect(file.id, node.id);
    }
    for (const file of foldFiles(node, "outputs", subject)) {
      nodes.set(file.id, file);
      connect(node.id, file.id);
      for (const { artifact } of file.items) written.set(`${node.id} ${artifact?.sha256}`, file);
    }
  }

  for (const node of stepNodes) {
    const sources = node.steps
      .flatMap(({ inputs = [] }) => inputs)
      .flatMap(({ artifact, producers = [] }) =>
        producers.map((it) => ({ artifact, id: stepId(it) })),
      )
      .filter(({ id }) => nodes.has(id) && id !== node.id);
    for (const [producer, inputs] of groupBy(sources, ({ id }) => id)) {
      const files = inputs.flatMap((it) => written.get(`${producer} ${it.artifact?.sha256}`) ?? []);
      for (const file of files) connect(file.id, node.id);
      if (files.length === 0) connect(producer, node.id, !inputs.some((it) => it.artifact));
    }
  }

  const shownCount = stepNodes.reduce((sum, node) => sum + node.steps.length, 0);
  const omittedStepCount = steps.length - shownCount;
  return { nodes: [...nodes.values()], edges: [...edges.values()], omittedStepCount };
}
