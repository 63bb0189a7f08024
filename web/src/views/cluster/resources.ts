// What workers have and steps need, in words.

import type {
  CurrentUsage,
  Label,
  NamespaceSummary,
  QueuedSteps,
  WorkerSummary,
  WorkerTotals,
} from "@/api/schema";
import { formatCount, formatSize, plural } from "@/lib/format";

export interface Usage {
  name: string;
  used: number;
  total: number;
}

const CPUS = "cpus";
const NAMES = new Map([
  [CPUS, "CPU"],
  ["memory", "Memory"],
  ["gpus", "GPU"],
]);

export const resourceLabel = (name: string) => NAMES.get(name) ?? name;

export const cpuUsage = ({
  cpuMillisUsed = 0,
  cpuMillis = 0,
}: WorkerSummary | WorkerTotals): Usage => ({
  name: CPUS,
  used: cpuMillisUsed / 1000,
  total: cpuMillis / 1000,
});

export function usageOf(worker: WorkerSummary): Usage[] {
  const others = (worker.resources ?? []).map(({ name = "", amount = 0 }) => ({
    name,
    used: worker.resourcesUsed?.find((it) => it.name === name)?.amount ?? 0,
    total: amount,
  }));
  // What every worker has comes first, so that it lines up in a table.
  others.sort((a, b) => Number(b.name === "memory") - Number(a.name === "memory"));
  return [cpuUsage(worker), ...others];
}

/** The resources that a namespace's quota limits. */
export function quotaUsage({ quota = {}, usage = {} }: NamespaceSummary): Usage[] {
  const limited = (name: string, field: keyof typeof quota, unit = 1) => {
    const total = quota[field];
    return total === undefined
      ? []
      : { name, used: (usage[field] ?? 0) / unit, total: total / unit };
  };
  return [
    limited(CPUS, "cpuMillis", 1000),
    limited("memory", "memoryBytes"),
    limited("gpus", "gpus"),
    limited("Live runs", "runs"),
  ].flat();
}

/** `1.5 of 4`, or `2.0 of 16.0 GiB`. */
export function formatUsage({ name, used, total }: Usage): string {
  if (name !== "memory") return `${formatCount(used)} of ${formatCount(total)}`;
  const [, unit] = formatSize(total).split(" ");
  return `${used ? formatSize(used).replace(` ${unit}`, "") : 0} of ${formatSize(total)}`;
}

/** What the steps of a worker really use: `1.95 CPUs, 2.0 GiB`. */
export const formatMeasured = ({ cpuMillis = 0, memoryBytes = 0 }: CurrentUsage) =>
  `${(cpuMillis / 1000).toFixed(2)} CPUs, ${formatSize(memoryBytes)}`;

/** Workers announce their secrets as labels. */
export function formatLabel({ key = "", value = "" }: Label): string {
  const [, secret] = /^secret(?:-file)?\/(.*)/.exec(key) ?? [];
  return secret ? `secret ${secret}` : `${key}=${value}`;
}

/** What each step of a group needs, such as `2 CPUs` and `zone=a`. */
export function listNeeds({
  cpuMillis = 0,
  resources = [],
  labels = [],
  nodes = 1,
}: QueuedSteps): string[] {
  const amounts = resources.map(({ name, amount = 0 }) => {
    if (name === "memory") return `${formatSize(amount)} of memory`;
    return name === "gpus" ? plural(amount, "GPU") : `${formatCount(amount)} ${name}`;
  });
  const needs = [plural(cpuMillis / 1000, "CPU"), ...amounts, ...labels.map(formatLabel)];
  return nodes > 1 ? [...needs, `on each of ${nodes} nodes`] : needs;
}

const OBSTACLES = [
  ["busyWorkerCount", "busy"],
  ["undersizedWorkerCount", "too small"],
  ["unlabeledWorkerCount", "missing a label"],
  ["drainingWorkerCount", "draining"],
  ["disconnectedWorkerCount", "disconnected"],
  ["unhealthyWorkerCount", "unhealthy"],
] as const;

/** `2 workers are busy, 1 worker is too small`. */
export function describeWait(group: QueuedSteps): string {
  const reasons = OBSTACLES.flatMap(([field, obstacle]) => {
    const count = group[field];
    return count ? `${plural(count, "worker is", "workers are")} ${obstacle}` : [];
  });
  return reasons.join(", ") || "There are no workers";
}

/** Whether the steps need a kind of worker that the cluster does not have. */
export const needsOtherWorker = (group: QueuedSteps) =>
  !group.busyWorkerCount &&
  !group.drainingWorkerCount &&
  !group.disconnectedWorkerCount &&
  !group.unhealthyWorkerCount;
