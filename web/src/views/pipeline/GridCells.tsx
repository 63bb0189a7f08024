import { TriangleAlert } from "lucide-preact";
import type { RunSummary, TimelineRow } from "@/api/schema";
import { STATE_ICONS } from "@/components/Status";
import { tooltip } from "@/components/Tooltip";
import { capitalize, formatDuration, plural } from "@/lib/format";
import { urls } from "@/lib/router";
import { formatCounts, formatTrigger, STATES, stepDuration, stepState } from "@/lib/states";
import { type Column, hasToleratedFailures } from "./columns";
import styles from "./Grid.module.css";
import type { CellAttributes } from "./use-grid-navigation";

const join = (...parts: (string | false | undefined)[]) => parts.filter(Boolean).join(" · ");

/** `Tue, Dec 1: running, late`. */
function headline({ title, state, isLate }: Column): string {
  const lateness = isLate && state !== "late" ? ", late" : "";
  return `${title}: ${STATES[state].label}${lateness}`;
}

interface RunBarProps {
  column: Column;
  /** Absent while it loads, and for a partition without a run. */
  summary?: RunSummary;
  duration?: number;
  longest: number;
  attributes: CellAttributes;
}

/** The duration and the state of a column's run. */
export function RunBar({ column, summary, duration, longest, attributes }: RunBarProps) {
  const { state, run, reason } = column;
  const { tone } = STATES[state];
  const Icon = STATE_ICONS[state];
  const { version, generation, tag } = summary ?? {};
  const common = {
    ...attributes,
    ...tooltip(
      headline(column),
      join(run?.runId, tag, duration !== undefined && formatDuration(duration)),
      capitalize(
        join(
          summary && formatTrigger(summary),
          !!version && `version ${version}`,
          !!generation && `retried ${plural(generation, "time")}`,
        ),
      ),
      reason,
    ),
    class: styles.run,
    "data-tone": tone,
    "data-state": state,
  };
  if (!run) {
    return (
      <span role="img" {...common}>
        <Icon aria-hidden />
      </span>
    );
  }
  return (
    <a href={urls.run(run.runId)} {...common}>
      {duration !== undefined && (
        <span class={styles.bar} style={{ "--share": Math.min(1, duration / (longest || 1)) }} />
      )}
      <Icon aria-hidden />
    </a>
  );
}

/** The partition of one key in one period. */
export function KeyCell({
  partition,
  attributes,
}: {
  partition: Column;
  attributes: CellAttributes;
}) {
  const { state, run, reason } = partition;
  const Icon = STATE_ICONS[state];
  const common = {
    ...attributes,
    ...tooltip(headline(partition), run?.runId, reason),
    class: styles.cell,
    "data-tone": STATES[state].tone,
  };
  return run ? (
    <a href={urls.run(run.runId)} {...common}>
      <Icon aria-hidden />
    </a>
  ) : (
    <span role="img" {...common}>
      <Icon aria-hidden />
    </span>
  );
}

interface StepCellProps {
  column: Column;
  summary?: RunSummary;
  step: TimelineRow;
  attributes: CellAttributes;
}

export function StepCell({ column, summary, step, attributes }: StepCellProps) {
  const { path: name, attempts = [] } = step;
  const attempt = attempts.at(-1)?.number ?? 0;
  const own = stepState(step, summary);
  // The steps of a stale partition have succeeded, but what they wrote is out of date.
  const isStale = column.state === "stale" && (own === "done" || own === "cached");
  const state = isStale ? "stale" : own;
  const { label, tone } = STATES[state];
  const hasFailedItems = hasToleratedFailures(step);
  const Icon = hasFailedItems ? TriangleAlert : STATE_ICONS[state];
  const duration = stepDuration(step);
  return (
    <a
      href={urls.step(column.run?.runId, name)}
      class={styles.cell}
      data-tone={hasFailedItems ? "warning" : tone}
      {...attributes}
      {...tooltip(
        `${name}: ${label}`,
        join(
          column.title,
          duration !== undefined && formatDuration(duration),
          attempt > 1 && `attempt ${attempt}`,
        ),
        formatCounts(step.counts),
        capitalize(step.reason ?? ""),
        column.reason,
      )}
    >
      <Icon aria-hidden />
    </a>
  );
}
