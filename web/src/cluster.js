// The cluster view: workers, queued steps and coordinators.

import { call } from "ui/api";
import { ScrollBox, html, usePolling } from "ui/components";
import { formatDuration, parseDuration, plural } from "ui/format";

async function loadCluster(signal) {
  const load = (method) => call(method, {}, signal);
  const [list, queue, status, membership] = await Promise.all([
    "WorkerAdminService/ListWorkers",
    "WorkerAdminService/GetQueue",
    "ClusterService/GetStatus",
    "ClusterService/ListMembers",
  ].map(load));
  return {
    workers: list.workers ?? [],
    groups: queue.groups ?? [],
    members: membership.members ?? [],
    status,
  };
}

export function Cluster({ setError }) {
  const cluster = usePolling(loadCluster, setError, []);
  if (!cluster) return html`<h1>Workers</h1>`;
  if (cluster.isUnsupported) {
    return html`<h1>Workers</h1>
      <p>Local runs execute on this machine and do not use cluster workers.</p>`;
  }
  const { workers, groups, members, status } = cluster;
  return html`
    <h1>Workers</h1>
    <p>${plural(status.liveRunCount ?? 0, "active run")},
      ${" "}${plural(status.leaseCount ?? 0, "step")} assigned to workers.</p>
    <${Workers} workers=${workers} />
    <h2>Queued steps</h2>
    <${Queue} groups=${groups} />
    <h2>Coordinators</h2>
    <${Members} members=${members} status=${status} />`;
}

function Workers({ workers }) {
  if (workers.length === 0) {
    return html`<p class="muted">No workers have joined. To add one, run
      <code>dagmar worker --join ADDRESS</code></p>`;
  }
  return html`<${ScrollBox}><table>
    <thead><tr><th>Worker</th><th>State</th><th>Steps</th><th>CPUs</th><th>Resources</th>
      <th>Labels</th></tr></thead>
    <tbody>${workers.map((worker) => html`<${Worker} key=${worker.workerId} worker=${worker} />`)}
    </tbody></table><//>`;
}

const formatAmount = (name, amount = 0) =>
  name === "memory" ? `${(amount / 1e9).toFixed(1)} GB` : String(amount);
const formatLabels = (labels = []) => labels.map(({ key, value }) => `${key}=${value}`);

function Worker({ worker }) {
  const silence = formatDuration(parseDuration(worker.timeSinceContact));
  const state = {
    WORKER_STATUS_READY: ["done", "✓ connected"],
    WORKER_STATUS_DISCONNECTED: ["cancelled", `◌ disconnected for ${silence}`],
    WORKER_STATUS_UNHEALTHY: ["failed", `! unhealthy: ${worker.unhealthyReason}`],
    WORKER_STATUS_LOST: ["failed", "✗ lost"],
  }[worker.status] ?? ["", ""];
  const used = new Map((worker.resourcesUsed ?? []).map(({ name, amount }) => [name, amount]));
  const formatUsage = ({ name, amount }) =>
    `${name} ${formatAmount(name, used.get(name))} of ${formatAmount(name, amount)}`;
  return html`<tr>
    <th scope="row">${worker.name}</th>
    <td><span class="state ${state[0]}">${state[1]}</span>${worker.draining && " (draining)"}</td>
    <td class="number">${worker.leaseCount ?? 0}</td>
    <td>${(worker.cpuMillisUsed ?? 0) / 1000} of ${(worker.cpuMillis ?? 0) / 1000}</td>
    <td>${(worker.resources ?? []).map(formatUsage).join(", ")}</td>
    <td>${formatLabels(worker.labels).join(" ")}</td>
  </tr>`;
}

// The same labels as in `dagmar top --once`.
const BLOCKERS = [
  ["busyWorkerCount", "busy"],
  ["undersizedWorkerCount", "too small"],
  ["unlabeledWorkerCount", "missing labels"],
  ["drainingWorkerCount", "draining"],
  ["disconnectedWorkerCount", "disconnected"],
  ["unhealthyWorkerCount", "unhealthy"],
];

function Queue({ groups }) {
  if (groups.length === 0) return html`<p class="muted">No steps are waiting for a worker.</p>`;
  const row = (group, index) => {
    const amounts = (group.resources ?? [])
      .map(({ name, amount }) => `${name} ${formatAmount(name, amount)}`);
    const cpus = plural((group.cpuMillis ?? 0) / 1000, "CPU");
    const needs = [cpus, ...amounts, ...formatLabels(group.labels)];
    const blockers = BLOCKERS.filter(([name]) => group[name])
      .map(([name, label]) => `${group[name]} ${label}`);
    const isUnschedulable =
      !group.busyWorkerCount && !group.drainingWorkerCount && !group.disconnectedWorkerCount;
    return html`<tr key=${index}><td class="number">${group.stepCount}</td>
      <td>${needs.join(", ")}</td><td>${blockers.join(", ") || "no workers"}</td>
      <td>${isUnschedulable && html`<span class="state failed">unschedulable</span>`}</td>
    </tr>`;
  };
  return html`<${ScrollBox}><table>
    <thead><tr><th class="number">Steps</th><th>Requirements</th><th>Workers</th>
      <td></td></tr></thead>
    <tbody>${groups.map(row)}</tbody></table><//>`;
}

function Members({ members, status }) {
  const footer = html`<p class="muted">Version ${status.version}, cluster ${status.clusterId}</p>`;
  if (members.length === 0) return html`<p>Single coordinator, without failover.</p>${footer}`;
  const row = (member) => html`<tr key=${member.replicaId}><th scope="row">${member.address}</th>
    <td>${member.isReachable
      ? html`<span class="state done">✓ ready</span>`
      : html`<span class="state failed">✗ unreachable</span>`}</td>
    <td>${member.isLeader ? "leader" : member.isVoter ? "follower" : "catching up"}</td></tr>`;
  return html`<${ScrollBox}><table>
    <thead><tr><th>Coordinator</th><th>State</th><th>Role</th></tr></thead>
    <tbody>${members.map(row)}</tbody></table><//>${footer}`;
}
