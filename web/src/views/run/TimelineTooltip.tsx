import type { TimelineRow } from "@/api/schema";
import { Message } from "@/components/Feedback";
import { type Fact, Facts } from "@/components/Page";
import { StatusBadge } from "@/components/Status";
import { type Anchor, Tooltip } from "@/components/Tooltip";
import {
  capitalize,
  formatClock,
  formatDayAndTime,
  formatDuration,
  formatItemLabel,
} from "@/lib/format";
import { formatCounts, formatExit, STATES, type State } from "@/lib/states";
import { type Bar, barsOf, type Period, workOf } from "./timeline-bars";

const MAX_ATTEMPTS = 5;

interface Props {
  id: string;
  row: TimelineRow;
  state: State;
  period: Period;
  anchor: Anchor;
  onDismiss: () => void;
}

export function TimelineTooltip({ id, row, state, period, anchor, onDismiss }: Props) {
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
    <Tooltip id={id} anchor={anchor} onDismiss={onDismiss}>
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
    </Tooltip>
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
