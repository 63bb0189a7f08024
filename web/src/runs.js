// The list of runs, newest first, with its filters.

import { useState } from "preact/hooks";
import { call } from "ui/api";
import { RunState, ScrollBox, html, usePolling } from "ui/components";
import {
  firstSubmittedAt, formatAge, formatCounts, formatDateTime, formatDuration, isInterrupted,
  isQueued, isRunning, parseTime, routeUrl,
} from "ui/format";

// Maps the values of `dagmar ls --state` to API statuses.
const STATUSES = {
  running: "RUNNING",
  done: "SUCCEEDED",
  failed: "FAILED",
  cancelled: "CANCELLED",
  interrupted: "RUNNING",
  queued: "RUNNING",
};

// Filters are part of the URL, so that a list can be bookmarked and shared.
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

// Local midnight at the start of `day` plus `offsetDays`.
function midnight(day, offsetDays) {
  const [year, month, date] = day.split("-").map(Number);
  return new Date(year, month - 1, date + offsetDays).toISOString();
}

export function Runs({ filter, setFilter, setError }) {
  const [pageCount, setPageCount] = useState(1);
  const key = JSON.stringify(filter);
  const load = (signal) => loadRuns(filter, pageCount, signal);
  const pages = usePolling(load, setError, [key, pageCount]);
  const change = (name) => (event) => setFilter({ ...filter, [name]: event.target.value });
  const textField = (label, name) => html`<label>${label}
    <input type="search" value=${filter[name] ?? ""} list=${`${name}s`} onChange=${change(name)} />
    <datalist id=${`${name}s`}>
      ${[...new Set(pages?.runs.map((run) => run[name]))].map((value) => value && html`
        <option key=${value}>${value}</option>`)}
    </datalist></label>`;
  const dateField = (label, name) => html`<label>${label}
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
      ${textField("Pipeline", "pipeline")} ${textField("Tag", "tag")}
      ${dateField("From", "since")} ${dateField("To", "until")}
      ${key !== "{}" && html`<a href=${routeUrl()}>Clear filters</a>`}
    </form>
    ${pages && html`<${RunTable} runs=${pages.runs} isFiltered=${key !== "{}"} />`}
    ${pages?.next && html`<button onClick=${() => setPageCount(pageCount + 1)}>Older runs</button>`}
  `;
}

async function loadRuns(filter, pageCount, signal) {
  const request = toRequest(filter);
  // Queued and interrupted runs count as running in the API.
  const matches = (run) =>
    request.statuses?.[0] !== "RUN_STATUS_RUNNING"
    || (isInterrupted(run) === (filter.status === "interrupted")
      && isQueued(run) === (filter.status === "queued"));
  const runs = [];
  let next = "";
  for (let page = 0; page < pageCount; page++) {
    const response = await call("RunService/ListRuns", { ...request, pageToken: next }, signal);
    runs.push(...(response.runs ?? []).filter(matches));
    next = response.nextPageToken;
    if (!next) break;
  }
  return { runs, next };
}

function RunTable({ runs, isFiltered }) {
  if (runs.length === 0) {
    const hint = isFiltered ? "No runs match these filters." : "No runs yet. To start one, run ";
    return html`<p class="muted">${hint}${!isFiltered && html`<code>dagmar run FILE</code>`}</p>`;
  }
  const row = (run) => html`
    <tr key=${run.runId}>
      <th scope="row"><a href=${routeUrl("run", run.runId)}>${run.runId}</a></th>
      <td><${RunState} run=${run} /></td>
      <td><a href=${routeUrl("pipeline", run.pipeline)} title="Run history">
        ${run.pipeline}</a></td>
      <td>${run.tag}</td>
      <td>${formatCounts(run.counts)}</td>
      <td class="number">${formatRunDuration(run)}</td>
      <td title=${formatDateTime(firstSubmittedAt(run))}>
        ${formatAge(firstSubmittedAt(run))}${run.firstSubmitTime &&
        html`<span class="muted">, retried ${formatAge(parseTime(run.submitTime))}</span>`}</td>
    </tr>`;
  return html`
    <${ScrollBox}><table class="runs">
      <thead><tr>
        <th>Run</th><th>State</th><th>Pipeline</th><th>Tag</th><th>Steps</th>
        <th class="number">Duration</th><th>Started</th>
      </tr></thead>
      <tbody>${runs.map(row)}</tbody>
    </table><//>`;
}

export function formatRunDuration(run) {
  if (!run.endTime && (!isRunning(run) || isInterrupted(run))) return "";
  return formatDuration((parseTime(run.endTime) ?? Date.now()) - parseTime(run.submitTime));
}
