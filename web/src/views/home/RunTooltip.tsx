import { useLayoutEffect, useRef } from "preact/hooks";
import type { RunSummary } from "@/api/schema";
import { Facts } from "@/components/Page";
import { StatusIcon } from "@/components/Status";
import { stateOf } from "@/lib/states";
import styles from "./ResultStrip.module.css";
import { describeRun } from "./strip";

const WIDTH = 272;
const GAP = 12;

/** The facts of a run beside its bar. The position is fixed, since the table would clip it. */
export function RunTooltip({ run, anchor }: { run: RunSummary; anchor: Element }) {
  const ref = useRef<HTMLDivElement>(null);
  useLayoutEffect(() => {
    const place = () => {
      const tooltip = ref.current;
      if (!tooltip) return;
      const { left, width, top, bottom } = anchor.getBoundingClientRect();
      const maxLeft = document.documentElement.clientWidth - WIDTH - GAP;
      const above = top - GAP - tooltip.offsetHeight;
      tooltip.style.left = `${Math.max(GAP, Math.min(left + (width - WIDTH) / 2, maxLeft))}px`;
      tooltip.style.top = `${above >= GAP ? above : bottom + GAP}px`;
    };
    place();
    addEventListener("scroll", place, { capture: true });
    return () => removeEventListener("scroll", place, { capture: true });
  });
  return (
    <div ref={ref} class={styles.tooltip} style={{ width: `${WIDTH}px` }} role="tooltip">
      <strong>
        <StatusIcon state={stateOf(run.state)} />
        {run.runId}
      </strong>
      <Facts facts={describeRun(run)} />
    </div>
  );
}
