// The history grid of a pipeline: a column for each recent run, and a row for each step.

import { useRef } from "preact/hooks";
import { call } from "ui/api";
import { ScrollBox, html, usePolling } from "ui/components";
import {
  displayRow, firstSubmittedAt, formatCounts, formatDateTime, isInterrupted, isLive, plural,
  routeUrl, statusStyle,
} from "ui/format";
import { formatRunDuration } from "ui/runs";

const MAX_RUNS = 30;
const MAX_STEPS = 500;

// Entries in `cached` are reloaded only if their run can have changed.
async function loadHistory(pipeline, cached, signal) {
  const list = await call("RunService/ListRuns", { pipeline, pageSize: MAX_RUNS }, signal);
  const loadEntry = async (run) => {
    const unchanged = cached.find((entry) => JSON.stringify(entry.run) === JSON.stringify(run));
    if (unchanged && !isLive(run)) return unchanged;
    const request = { runId: run.runId, maxSteps: MAX_STEPS };
    const { steps = [] } = await call("RunService/GetProgress", request, signal);
    return { run, steps: new Map(steps.map((step) => [step.name, displayRow(run, step)])) };
  };
  const entries = await Promise.all((list.runs ?? []).map(loadEntry));
  // A retried run keeps its original position.
  return entries.sort((a, b) => firstSubmittedAt(b.run) - firstSubmittedAt(a.run));
}

export function History({ pipeline, setError }) {
  const cached = useRef([]);
  const load = async (signal) =>
    (cached.current = await loadHistory(pipeline, cached.current, signal));
  const entries = usePolling(load, setError, [pipeline]);
  return html`
    <h1>${pipeline}</h1>
    ${entries && (entries.length ? html`<${Grid} entries=${entries} />`
      : html`<p class="muted">This pipeline has no runs.</p>`)}`;
}

function Grid({ entries }) {
  // The newest run determines the order; steps that only older runs have come last.
  const names = [...new Set(entries.flatMap(({ steps }) => [...steps.keys()]))];
  const columns = [...entries].reverse();
  return html`
    <p class="muted">${plural(entries.length, "run")}, newest on the right.</p>
    <${ScrollBox} startAtEnd=${true}><table class="history">
      <thead><tr><td></td>${columns.map(({ run }) => html`
        <th scope="col" key=${run.runId}><${ColumnHeader} run=${run} /></th>`)}</tr></thead>
      <tbody>${names.map((name) => html`
        <tr key=${name}><th scope="row">${name}</th>${columns.map(({ run, steps }) => html`
          <td key=${run.runId}><${Cell} run=${run} name=${name} step=${steps.get(name)} /></td>`)}
        </tr>`)}</tbody>
    </table><//>`;
}

function ColumnHeader({ run }) {
  const time = new Date(firstSubmittedAt(run));
  const formatDate = (options) => time.toLocaleDateString(undefined, options);
  const { kind, symbol, label } = statusStyle(isInterrupted(run) ? "INTERRUPTED" : run.status);
  const title = `${run.runId}: ${label}, ${formatDateTime(time)}, ${formatRunDuration(run)}`;
  return html`<a class="cell ${kind}" href=${routeUrl("run", run.runId)} title=${title}>
    <small>${formatDate({ weekday: "short" })}<br />
      ${formatDate({ month: "numeric", day: "numeric" })}</small>
    <span aria-hidden="true">${symbol}</span><span class="visually-hidden">${label}</span></a>`;
}

function Cell({ run, name, step }) {
  if (!step) return null;
  const { kind, symbol, label } = statusStyle(step.status);
  const title = [`${name}: ${label}`, step.reason, formatCounts(step.counts)]
    .filter(Boolean).join(", ");
  return html`<a class="cell ${kind}" href=${routeUrl("run", run.runId, name)} title=${title}
    aria-label=${`${run.runId} ${title}`}>${symbol}</a>`;
}
