import { useLayoutEffect, useRef } from "preact/hooks";
import type { TimelineRow } from "@/api/schema";
import { Message } from "@/components/Feedback";
import { type Fact, Facts } from "@/components/Page";
import { StatusBadge } from "@/components/Status";
import {
  capitalize,
  formatClock,
  formatDayAndTime,
  formatDuration,
  formatItemLabel,
} from "@/lib/format";
import { formatCounts, formatExit, STATES, type State } from "@/lib/states";
import styles from "./Timeline.module.css";
import { type Bar, barsOf, type Period, workOf } from "./timeline-bars";

const MAX_ATTEMPTS = 5;
const MARGIN = 8;

/** The element to appear below, and the horizontal position in the window. */
export interface Anchor {
  element: Element;
  x: number;
}

interface Props {
  id: string;
  row: TimelineRow;
  state: State;
  period: Period;
  anchor: Anchor;
  onDismiss: () => void;
}

export function TimelineTooltip({ id, row, state, period, anchor, onDismiss }: Props) {
  const ref = useRef<HTMLDivElement>(null);
  useLayoutEffect(() => {
    const place = () => ref.current && placeAt(ref.current, anchor);
    const dismiss = ({ key }: KeyboardEvent) => key === "Escape" && onDismiss();
    const controller = new AbortController();
    addEventListener("scroll", place, { signal: controller.signal });
    addEventListener("keydown", dismiss, { signal: controller.signal });
    place();
    return () => controller.abort();
  }, [anchor, onDismiss]);

  const waits = barsOf(row, state, period).filter((bar) => !bar.state);
  const waited = waits.reduce((sum, { start, end }) => sum + end - start, 0);
  const work = workOf(row, state, period.now).slice(-MAX_ATTEMPTS);
  const facts: Fact[] = [
    ["Item", formatItemLabel(row.label ?? "")],
    ["Steps", formatCounts(row.counts)],
    ["Waited", waited >= 1 && formatDuration(waited)],
    ...work.map((bar): Fact => {
      const name = bar.attempt ? `Attempt ${bar.attempt.number}` : "Ran";
      return [name, describe(bar, period)];
    }),
  ];
  return (
    <div ref={ref} id={id} role="tooltip" class={styles.tooltip}>
      <div class="row">
        <strong>{row.path}</strong>
        <StatusBadge state={state} />
      </div>
      {row.reason && (
        <p>
          <Message text={capitalize(row.reason)} />
        </p>
      )}
      <Facts facts={facts} />
    </div>
  );
}

/** `03:00:12–03:00:53 (41s) · on worker-1 · exit 1`. */
function describe({ start, end, state, attempt, isOngoing }: Bar, { since }: Period): string {
  const length = formatDuration(end - start);
  let text = `${formatClock(start)}–${formatClock(end)} (${length})`;
  if (start < since) text = `${formatDayAndTime(start)} (${length}), before the retry`;
  else if (isOngoing) text = `since ${formatClock(start)}`;
  if (!attempt || !state) return text;
  const outcome = formatExit(attempt) || STATES[state].label;
  return [text, attempt.worker && `on ${attempt.worker}`, outcome].filter(Boolean).join(" · ");
}

function placeAt(tooltip: HTMLElement, { element, x }: Anchor) {
  const { top, bottom } = element.getBoundingClientRect();
  const { offsetWidth: width, offsetHeight: height } = tooltip;
  const { clientWidth, clientHeight } = document.documentElement;
  const left = Math.max(MARGIN, Math.min(x - width / 2, clientWidth - width - MARGIN));
  tooltip.style.left = `${left}px`;
  tooltip.style.top = `${bottom + height + MARGIN > clientHeight ? top - height : bottom}px`;
}
