import { ChevronsDownUp, ChevronsUpDown, Zap } from "lucide-preact";
import { useLiveRun } from "@/api/live-run";
import type { DiagramNode } from "@/api/schema";
import { Button } from "@/components/Button";
import { CountsBar, StatusIcon } from "@/components/Status";
import { STEP_KINDS } from "@/components/step-kinds";
import { Elapsed } from "@/components/Time";
import { classes } from "@/lib/classes";
import { formatCount } from "@/lib/format";
import { urls } from "@/lib/router";
import { isLive, listCounts, STATES, type State } from "@/lib/states";
import { boundsOf, hasInstances } from "./diagram";
import styles from "./RunGraph.module.css";

interface Props {
  node: DiagramNode;
  state: State;
  onToggle: () => void;
}

/** A step as a card, or a composite as a frame with a header. */
export function GraphNode({ node, state, onToggle }: Props) {
  const { runId, summary } = useLiveRun();
  const { name, note, isGroup, isFolded, counts, cachedCount = 0, startTime, endTime } = node;
  const { x, y, width, height } = boundsOf(node);
  const { icon: KindIcon, label: kind } = STEP_KINDS[node.kind ?? "STEP_KIND_UNSPECIFIED"];
  const total = listCounts(counts).reduce((sum, { count }) => sum + count, 0);
  const isCounted = !isGroup && total > 0 && (hasInstances(node) || isFolded);
  const progress = `${formatCount(counts?.succeeded ?? 0)}/${formatCount(total)}`;
  // The note of an approval would only repeat its icon.
  const remark = note && note !== kind ? note : !isGroup && STATES[state].label;
  return (
    <div
      class={classes(styles.node, isGroup && styles.group, isFolded && styles.folded)}
      data-tone={STATES[state].tone}
      style={{ left: `${x}px`, top: `${y}px`, width: `${width}px`, height: `${height}px` }}
    >
      <a
        href={urls.step(runId, node.path)}
        title={[`${node.id} (${kind})`, note, node.description].filter(Boolean).join("\n")}
      >
        <span class={styles.title}>
          <StatusIcon state={state} />
          <strong class="truncate">{name}</strong>
        </span>
        <span class={styles.facts}>
          <KindIcon aria-hidden />
          <span class="truncate">{isCounted ? progress : remark}</span>
          {cachedCount > 0 && state !== "cached" && (
            <span data-tone="cached" title={`${formatCount(cachedCount)} cached`}>
              <Zap aria-hidden />
              {formatCount(cachedCount)}
              <span class="visually-hidden"> cached</span>
            </span>
          )}
          {state !== "cached" && (endTime || isLive(summary)) && (
            <span class={styles.duration}>
              <Elapsed start={startTime} end={endTime} />
            </span>
          )}
        </span>
        {isCounted && (
          <span class={styles.bar}>
            <CountsBar counts={counts} />
          </span>
        )}
      </a>
      {(isGroup || isFolded) && (
        <Button
          variant="quiet"
          small
          icon={isFolded ? ChevronsUpDown : ChevronsDownUp}
          label={`${isFolded ? "Unfold" : "Fold"} ${name}`}
          onClick={onToggle}
        />
      )}
    </div>
  );
}
