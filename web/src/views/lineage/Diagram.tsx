import { Files, Layers, LogIn, type LucideIcon, SquareTerminal, Zap } from "lucide-preact";
import { useMemo } from "preact/hooks";
import type { LineageStep } from "@/api/schema";
import { GraphEdges } from "@/components/GraphEdges";
import { Card } from "@/components/Page";
import { PanZoom } from "@/components/PanZoom";
import { TableFooter } from "@/components/Table";
import { classes } from "@/lib/classes";
import { capitalize, formatCount, plural, shortHash } from "@/lib/format";
import type { Layout } from "@/lib/graph-layout";
import { nodeIdOf } from "@/lib/paths";
import { urls } from "@/lib/router";
import styles from "./Diagram.module.css";
import { buildGraph, type FileNode, type GraphNode, type StepNode } from "./graph";
import { describeSize, kindOf, lineageUrl } from "./items";
import { layOutLineage } from "./layout";

const isSubject = (node: GraphNode) => node.kind === "file" && node.isSubject;

export function Diagram({ steps, subject }: { steps: LineageStep[]; subject: string }) {
  const graph = useMemo(() => buildGraph(steps, subject), [steps, subject]);
  const layout = useMemo(() => layOutLineage(graph), [graph]);
  const start = layout.nodes.find(({ node }) => isSubject(node))?.box;
  return (
    <Card flush>
      <PanZoom label="Lineage graph" width={layout.width} height={layout.height} start={start}>
        <GraphEdges {...layout} />
        {layout.nodes.map((placed) => (
          <Node key={placed.node.id} {...placed} />
        ))}
      </PanZoom>
      <TableFooter>
        <ul class={styles.legend} aria-label="Legend">
          <li>
            <i class={styles.file} /> File
          </li>
          <li>
            <i class={styles.step} /> Step
          </li>
          {graph.edges.some(({ isValue }) => isValue) && (
            <li>
              <i class={styles.value} /> Passes a value
            </li>
          )}
        </ul>
        {graph.omittedStepCount > 0 && (
          <span>The table has {plural(graph.omittedStepCount, "more step")}.</span>
        )}
      </TableFooter>
    </Card>
  );
}

interface NodeContent {
  icon: LucideIcon;
  title: string;
  detail: string;
  commit?: string;
  /** The tooltip, if the title is shortened. */
  fullTitle?: string;
  href?: string;
}

function describeStep({ steps }: StepNode): NodeContent {
  const [{ runId, step: path = "", commit, cachedFrom }] = steps;
  const origin = { detail: runId ?? "", commit };
  if (!path) return { ...origin, icon: LogIn, title: "Parameters", href: urls.run(runId) };
  if (steps.length > 1) {
    const title = `${formatCount(steps.length)} × ${nodeIdOf(path)}`;
    return { ...origin, icon: Layers, title, href: urls.step(runId, path.replace(/\[.*/, "")) };
  }
  const icon = cachedFrom ? Zap : SquareTerminal;
  return { ...origin, icon, title: path, href: urls.step(runId, path) };
}

function describeFile({ label, items, runId, isSubject }: FileNode): NodeContent {
  // The end of a long path says more than its start.
  const title = label.replace(/^(?=.{20}).*\/(?=.)/, "…/") || "./";
  const names = { title, fullTitle: label };
  if (items.length > 1) return { ...names, icon: Files, detail: plural(items.length, "file") };
  const { icon, noun } = kindOf(items[0]);
  const role = isSubject ? "This file" : capitalize(noun);
  const detail = [role, describeSize(items[0].artifact)].filter(Boolean).join(" · ");
  return { ...names, icon, detail, href: isSubject ? undefined : lineageUrl(items[0], runId) };
}

function Node({ node, box: { x, y, width, height } }: Layout<GraphNode>["nodes"][number]) {
  const content = node.kind === "step" ? describeStep(node) : describeFile(node);
  const { icon: Icon, title, fullTitle = title, detail, commit, href } = content;
  const Element = href ? "a" : "div";
  return (
    <Element
      class={classes(styles.node, styles[node.kind])}
      style={{ left: `${x}px`, top: `${y}px`, width: `${width}px`, height: `${height}px` }}
      href={href}
      title={`${fullTitle}\n${detail}`}
      aria-current={isSubject(node) || undefined}
    >
      <Icon aria-hidden />
      <span class="name truncate">{title}</span>
      <small class="truncate">{detail}</small>
      {commit && <code>{shortHash(commit)}</code>}
    </Element>
  );
}
