// States always have a shape or a word besides their colour.

import {
  AlarmClock,
  Ban,
  CalendarX,
  CircleCheck,
  CircleDashed,
  CircleHelp,
  CircleMinus,
  CirclePause,
  CircleX,
  Clock,
  Dot,
  Hand,
  Import,
  LoaderCircle,
  type LucideIcon,
  Minus,
  RefreshCwOff,
  Unplug,
  Zap,
} from "lucide-preact";
import type { ComponentChildren } from "preact";
import type { NodeCounts } from "@/api/schema";
import { classes } from "@/lib/classes";
import { formatCounts, listCounts, STATES, type State, type Tone } from "@/lib/states";
import styles from "./Status.module.css";

export const STATE_ICONS: Record<State, LucideIcon> = {
  waiting: CircleDashed,
  unbuilt: Minus,
  history: Minus,
  unneeded: Dot,
  missing: CalendarX,
  late: AlarmClock,
  stale: RefreshCwOff,
  queued: Clock,
  running: LoaderCircle,
  approval: Hand,
  paused: CirclePause,
  interrupted: Unplug,
  done: CircleCheck,
  adopted: Import,
  cached: Zap,
  failed: CircleX,
  lost: Unplug,
  unknown: CircleHelp,
  skipped: CircleMinus,
  cancelled: Ban,
};

function StateSymbol({ state }: { state: State }) {
  const Icon = STATE_ICONS[state];
  return <Icon class={classes(state === "running" && styles.spinner)} aria-hidden />;
}

export function StatusIcon({ state }: { state: State }) {
  const { label, tone } = STATES[state];
  return (
    <span class={styles.icon} data-tone={tone} role="img" aria-label={label} title={label}>
      <StateSymbol state={state} />
    </span>
  );
}

export function StatusBadge({ state }: { state: State }) {
  const { label, tone } = STATES[state];
  return (
    <span class={styles.badge} data-tone={tone}>
      <StateSymbol state={state} />
      {label}
    </span>
  );
}

interface TagProps {
  tone?: Tone;
  icon?: LucideIcon;
  title?: string;
  children: ComponentChildren;
}

/** A short label, such as a version or a run's tag. */
export function Tag({ tone = "neutral", icon: Icon, title, children }: TagProps) {
  return (
    <span class={styles.tag} data-tone={tone} title={title}>
      {Icon && <Icon aria-hidden />}
      <span class="truncate">{children}</span>
    </span>
  );
}

/** A progress bar with a segment for each state. It fills the width of its parent. */
export function CountsBar({ counts }: { counts?: NodeCounts }) {
  const label = formatCounts(counts) || "no steps";
  return (
    <span class={styles.bar} role="img" aria-label={label} title={label}>
      {listCounts(counts).map(({ state, count }) => (
        <span
          key={state}
          data-tone={STATES[state].tone}
          data-state={state}
          style={{ flex: count }}
        />
      ))}
    </span>
  );
}
