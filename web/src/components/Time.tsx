import type { RunSummary } from "@/api/schema";
import { formatDateTime, formatDuration, formatRelative, parseTime } from "@/lib/format";
import { useNow } from "@/lib/hooks";
import { isLive, runDuration } from "@/lib/states";

const RELATIVE_UPDATE_MS = 10_000;

/** A timestamp relative to now, with the exact time as its tooltip. */
export function Time({ time }: { time?: string }) {
  const now = useNow(RELATIVE_UPDATE_MS);
  const parsed = parseTime(time);
  if (parsed === undefined) return null;
  return (
    <time dateTime={time} title={formatDateTime(parsed)}>
      {formatRelative(parsed, now)}
    </time>
  );
}

/** The time between two timestamps. Without `end`, it counts up. */
export function Elapsed({ start, end }: { start?: string; end?: string }) {
  const now = useNow(start && !end ? 1000 : 0);
  const from = parseTime(start);
  return from === undefined ? null : <>{formatDuration((parseTime(end) ?? now) - from)}</>;
}

export function RunDuration({ run }: { run: RunSummary }) {
  const duration = runDuration(run, useNow(isLive(run) ? 1000 : 0));
  return duration === undefined ? null : <>{formatDuration(duration)}</>;
}
