import { History } from "lucide-preact";
import type { TimelineRow } from "@/api/schema";
import { STATES, type State } from "@/lib/states";
import styles from "./Timeline.module.css";
import { type Interval, positionOf } from "./time-scale";
import { barsOf, hasContents, isKept, type Period } from "./timeline-bars";

interface Props {
  row: TimelineRow;
  state: State;
  period: Period;
  scale: Interval;
}

/** The bars of one row. */
export function TimelineLane({ row, state, period, scale }: Props) {
  if (isKept(row, period.since)) {
    return (
      <span class={styles.note}>
        <History aria-hidden />
        From before the retry
      </span>
    );
  }
  const bars = barsOf(row, state, period);
  const [first, last] = [bars[0], bars.at(-1)];
  const place = (start: number, end: number) => {
    const [left, right] = [positionOf(start, scale), positionOf(end, scale)];
    return { left: `${100 * left}%`, width: `${100 * (right - left)}%` };
  };
  return (
    <>
      {row.isCritical && first && last && (
        <span class={styles.critical} style={place(first.start, last.end)} />
      )}
      {bars.map((bar, index) => (
        <span
          key={index}
          class={bar.state ? styles.bar : styles.wait}
          data-tone={bar.state && STATES[bar.state].tone}
          data-summary={hasContents(row) || undefined}
          style={place(bar.start, bar.end)}
        />
      ))}
    </>
  );
}
