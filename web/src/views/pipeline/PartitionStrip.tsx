import { useState } from "preact/hooks";
import type { PartitionSpan } from "@/api/schema";
import { Tooltips, tooltip } from "@/components/Tooltip";
import { classes } from "@/lib/classes";
import { formatCount } from "@/lib/format";
import { moveAmongLinks } from "@/lib/keyboard";
import { listNotDone, worstState } from "@/lib/partitions";
import { withQuery } from "@/lib/router";
import { STATES } from "@/lib/states";
import styles from "./PartitionStrip.module.css";
import { contains, describeRange, formatKey, parseRange } from "./ranges";

const MAX_LABELS = 6;

interface Props {
  spans: PartitionSpan[];
  /** The periods that the grid shows. */
  shown: string[];
}

/**
 * The whole history of a pipeline, as links that move the grid. Each bar has the worst state among
 * its partitions. The strip is one tab stop, and the arrow keys move within it.
 */
export function PartitionStrip({ spans, shown }: Props) {
  const [focused, setFocused] = useState<number>();
  const bars = spans.map(({ partitions, counts = {}, page }) => {
    const range = parseRange(partitions) ?? ["", ""];
    return { range, counts, page, isShown: shown.some((period) => contains(range, period)) };
  });
  const lastShown = bars.map(({ isShown }) => isShown).lastIndexOf(true);
  const tabStop = Math.min(focused ?? Math.max(lastShown, 0), bars.length - 1);
  const step = Math.max(1, Math.floor(bars.length / MAX_LABELS));
  const labelled = bars.filter((_, index) => index % step === 0).slice(0, MAX_LABELS);
  return (
    <div class={styles.strip} style={{ "--bars": bars.length, "--step": step }}>
      <Tooltips>
        <div role="toolbar" aria-label="All partitions" onKeyDown={moveAmongLinks}>
          {bars.map(({ range, counts, page, isShown }, index) => {
            const state = worstState(counts);
            const texts = listNotDone(counts).map(({ text }) => text);
            if (counts.done) texts.push(`${formatCount(counts.done)} done`);
            return (
              <a
                key={range[0]}
                href={withQuery({ partitions: page, selected: undefined })}
                tabIndex={index === tabStop ? 0 : -1}
                aria-current={isShown || undefined}
                data-tone={STATES[state].tone}
                data-state={state}
                class={classes(state === "history" && Boolean(counts.done) && styles.partlyBuilt)}
                onFocus={() => setFocused(index)}
                {...tooltip(describeRange(range), texts.join(", "))}
              />
            );
          })}
        </div>
      </Tooltips>
      <ol aria-hidden>
        {labelled.map(({ range: [first] }) => (
          <li key={first}>{formatKey(first).replace(" 00:00", "")}</li>
        ))}
      </ol>
    </div>
  );
}
