// The list of runs, newest first, with its filters.

import { useState } from "preact/hooks";
import { call } from "page/api";
import { RunState, Wide, html, useFresh } from "page/parts";
import { ago, at, begun, clock, countsOf, isInterrupted, isRunning, link, took } from "page/words";

// The words of `dagmar ls --state`, and the statuses of the API.
const STATUSES = {
  running: "RUNNING",
  done: "SUCCEEDED",
  failed: "FAILED",
  cancelled: "CANCELLED",
  interrupted: "RUNNING",
};

// Filters live in the address, so that a list can be kept and sent to others.
function toRequest(filter) {
  const request = { pageSize: 50 };
  const status = STATUSES[filter.status] ?? filter.status?.toUpperCase();
  if (status) request.statuses = [`RUN_STATUS_${status}`];
  if (filter.pipeline) request.pipeline = filter.pipeline;
  if (filter.tag) request.tag = filter.tag;
  if (filter.since) request.since = midnight(filter.since, 0);
  if (filter.until) request.until = midnight(filter.until, 1);
  return request;
}

// The beginning of a day here, or of one of the days after it.
function midnight(day, later) {
  const [year, month, date] = day.split("-").map(Number);
  return new Date(year, month - 1, date + later).toISOString();
}

export function Runs({ filter, setFilter, tell }) {
  const [more, setMore] = useState(1);
  const key = JSON.stringify(filter);
  const pages = useFresh((signal) => read(filter, more, signal), tell, [key, more]);
  const change = (name) => (event) => setFilter({ ...filter, [name]: event.target.value });
  const text = (label, name) => html`<label>${label}
    <input type="search" value=${filter[name] ?? ""} list=${`${name}s`} onChange=${change(name)} />
    <datalist id=${`${name}s`}>
      ${[...new Set(pages?.runs.map((run) => run[name]))].map((one) => one && html`
        <option key=${one}>${one}</option>`)}
    </datalist></label>`;
  const day = (label, name) => html`<label>${label}
    <input type="date" value=${filter[name] ?? ""} onChange=${change(name)} /></label>`;
  return html`
    <h1>Runs</h1>
    <form class="filters" onSubmit=${(event) => event.preventDefault()}>
      <label>State
        <select value=${filter.status ?? ""} onChange=${change("status")}>
          <option value="">all</option>
          ${Object.keys(STATUSES).map((status) => html`<option value=${status}>${status}</option>`)}
        </select>
      </label>
      ${text("Pipeline", "pipeline")} ${text("Tag", "tag")}
      ${day("From", "since")} ${day("To", "until")}
      ${key !== "{}" && html`<a href=${link()}>all runs</a>`}
    </form>
    ${pages && html`<${List} runs=${pages.runs} isFiltered=${key !== "{}"} />`}
    ${pages?.next && html`<button onClick=${() => setMore(more + 1)}>Older runs</button>`}
  `;
}

async function read(filter, pages, signal) {
  const request = toRequest(filter);
  // Interrupted runs count as running in the API.
  const isWanted = (run) =>
    request.statuses?.[0] !== "RUN_STATUS_RUNNING"
    || isInterrupted(run) === (filter.status === "interrupted");
  const runs = [];
  let next = "";
  for (let page = 0; page < pages; page++) {
    const answer = await call("RunService/ListRuns", { ...request, pageToken: next }, signal);
    runs.push(...(answer.runs ?? []).filter(isWanted));
    next = answer.nextPageToken;
    if (!next) break;
  }
  return { runs, next };
}

function List({ runs, isFiltered }) {
  if (runs.length === 0) {
    const hint = isFiltered ? "No run is like that." : "No runs yet. On a terminal: ";
    return html`<p class="quiet">${hint}${!isFiltered && html`<code>dagmar run FILE</code>`}</p>`;
  }
  const row = (run) => html`
    <tr key=${run.runId}>
      <th scope="row"><a href=${link("run", run.runId)}>${run.runId}</a></th>
      <td><${RunState} run=${run} /></td>
      <td><a href=${link("pipeline", run.pipeline)} title="its last runs">${run.pipeline}</a></td>
      <td>${run.tag}</td>
      <td>${countsOf(run.counts)}</td>
      <td class="number">${duration(run)}</td>
      <td title=${clock(begun(run))}>${ago(begun(run))}${run.firstSubmitTime &&
        html`<span class="quiet">, retried ${ago(at(run.submitTime))}</span>`}</td>
    </tr>`;
  return html`
    <${Wide}><table class="runs">
      <thead><tr>
        <th>Run</th><th>State</th><th>Pipeline</th><th>Tag</th><th>Steps</th>
        <th class="number">Took</th><th>Started</th>
      </tr></thead>
      <tbody>${runs.map(row)}</tbody>
    </table><//>`;
}

export function duration(run) {
  if (!run.endTime && (!isRunning(run) || isInterrupted(run))) return "";
  return took((at(run.endTime) ?? Date.now()) - at(run.submitTime));
}
