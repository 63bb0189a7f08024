import type { AttemptRecord } from "@/api/schema";
import { formatDuration, formatSize, parseDuration, plural } from "@/lib/format";

/** The CPU time of an attempt, and how much of its request that is on average. */
export function formatCpuUsage({ usage, duration }: AttemptRecord): string | undefined {
  if (!usage) return undefined;
  const time = parseDuration(usage.cpuTime) ?? 0;
  const average = time / (parseDuration(duration) || 1);
  const requested = plural((usage.requestedCpuMillis ?? 0) / 1000, "CPU");
  return `${formatDuration(time)} (${average.toFixed(2)} of ${requested})`;
}

/** The peak memory of an attempt, and its request if it had one. */
export function formatMemoryUsage({ usage }: AttemptRecord): string | undefined {
  if (!usage) return undefined;
  const peak = formatSize(Number(usage.peakMemoryBytes ?? 0));
  const requested = Number(usage.requestedMemoryBytes ?? 0);
  return requested ? `${peak} of ${formatSize(requested)}` : peak;
}
