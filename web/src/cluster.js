// A cluster: its workers, the steps that wait for them, and its coordinators.

import { call } from "page/api";
import { Wide, html, useFresh } from "page/parts";
import { plural, span, took } from "page/words";

async function read(signal) {
  const ask = (method) => call(method, {}, signal);
  const [list, queue, status, coordinators] = await Promise.all([
    "WorkerListService/ListWorkers",
    "WorkerListService/GetQueue",
    "ClusterService/GetStatus",
    "ClusterService/ListMembers",
  ].map(ask));
  return {
    workers: list.workers ?? [],
    waiting: queue.waiting ?? [],
    members: coordinators.members ?? [],
    status,
  };
}

export function Cluster({ tell }) {
  const shown = useFresh(read, tell, []);
  if (!shown) return html`<h1>Workers</h1>`;
  if (shown.isMissing) {
    return html`<h1>Workers</h1>
      <p>The steps of this directory's runs work on this machine.</p>`;
  }
  const { workers, waiting, members, status } = shown;
  return html`
    <h1>Workers</h1>
    <p>${plural(status.liveRuns ?? 0, "run")} under way,
      ${" "}${plural(status.leases ?? 0, "step")} with workers.</p>
    <${Workers} workers=${workers} />
    <h2>Waiting steps</h2>
    <${Waiting} waiting=${waiting} />
    <h2>Coordinators</h2>
    <${Members} members=${members} status=${status} />`;
}

function Workers({ workers }) {
  if (workers.length === 0) {
    return html`<p class="quiet">None has joined. On a terminal:
      <code>dagmar worker --join ADDRESS</code></p>`;
  }
  return html`<${Wide}><table>
    <thead><tr><th>Worker</th><th>State</th><th>Steps</th><th>Cpus</th><th>Resources</th>
      <th>Labels</th></tr></thead>
    <tbody>${workers.map((worker) => html`<${Worker} key=${worker.workerId} of=${worker} />`)}
    </tbody></table><//>`;
}

const amountOf = ({ name, amount = 0 }) =>
  name === "memory" ? `${(amount / 1e9).toFixed(1)} GB` : String(amount);
const labelsOf = (labels = []) => labels.map(({ key, value }) => `${key}=${value}`);

function Worker({ of }) {
  const state = {
    WORKER_STATUS_READY: ["done", "✓ connected"],
    WORKER_STATUS_AWAY: ["cancelled", `◌ away for ${took(span(of.away))}`],
    WORKER_STATUS_UNHEALTHY: ["failed", `! unhealthy: ${of.unhealthyReason}`],
    WORKER_STATUS_LOST: ["failed", "✗ lost"],
  }[of.status] ?? ["", ""];
  const used = new Map((of.resourcesUsed ?? []).map((one) => [one.name, one.amount]));
  const resource = (one) =>
    `${one.name} ${amountOf({ ...one, amount: used.get(one.name) })} of ${amountOf(one)}`;
  return html`<tr>
    <th scope="row">${of.name}</th>
    <td><span class="state ${state[0]}">${state[1]}</span>${of.drains && " (drains)"}</td>
    <td class="number">${of.leases ?? 0}</td>
    <td>${(of.cpuMillisUsed ?? 0) / 1000} of ${(of.cpuMillis ?? 0) / 1000}</td>
    <td>${(of.resources ?? []).map(resource).join(", ")}</td>
    <td>${labelsOf(of.labels).join(" ")}</td>
  </tr>`;
}

// The words of `dagmar top --once`.
const LACKS = [
  ["busyWorkers", "busy"],
  ["smallWorkers", "too small"],
  ["unlabelledWorkers", "without its labels"],
  ["drainingWorkers", "draining"],
  ["awayWorkers", "away"],
  ["unhealthyWorkers", "unhealthy"],
];

function Waiting({ waiting }) {
  if (waiting.length === 0) return html`<p class="quiet">No step waits for a worker.</p>`;
  const row = (one, place) => {
    const amounts = (one.resources ?? []).map((it) => `${it.name} ${amountOf(it)}`);
    const needs = [plural((one.cpuMillis ?? 0) / 1000, "cpu"), ...amounts, ...labelsOf(one.labels)];
    const lacks = LACKS.filter(([name]) => one[name]).map(([name, word]) => `${one[name]} ${word}`);
    const isHopeless = !one.busyWorkers && !one.drainingWorkers && !one.awayWorkers;
    return html`<tr key=${place}><td class="number">${one.steps}</td>
      <td>${needs.join(", ")}</td><td>${lacks.join(", ") || "none has joined"}</td>
      <td>${isHopeless && html`<span class="state failed">no worker can run them</span>`}</td>
    </tr>`;
  };
  return html`<${Wide}><table>
    <thead><tr><th class="number">Steps</th><th>Each needs</th><th>Workers</th><td></td></tr></thead>
    <tbody>${waiting.map(row)}</tbody></table><//>`;
}

function Members({ members, status }) {
  const about = html`<p class="quiet">Version ${status.version}, cluster ${status.cluster}</p>`;
  if (members.length === 0) return html`<p>One, without others to take over.</p>${about}`;
  const row = (one) => html`<tr key=${one.replicaId}><th scope="row">${one.address}</th>
    <td>${one.isReachable
      ? html`<span class="state done">✓ ready</span>`
      : html`<span class="state failed">✗ away</span>`}</td>
    <td>${one.isLeader ? "leader" : one.isVoter ? "follower" : "catches up"}</td></tr>`;
  return html`<${Wide}><table>
    <thead><tr><th>Coordinator</th><th>State</th><th>Role</th></tr></thead>
    <tbody>${members.map(row)}</tbody></table><//>${about}`;
}
