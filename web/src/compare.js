// A side-by-side comparison of two runs.

import { useEffect, useState } from "preact/hooks";
import { call, readRun } from "ui/api";
import { ScrollBox, Status, html } from "ui/components";
import {
  describeValue, formatDateTime, formatDuration, parseTime, routeUrl, withoutHidden,
} from "ui/format";

const MAX_CHOICES = 50;
// A step counts as slower only above this ratio.
const SLOWDOWN_THRESHOLD = 1.3;
const MAX_CHARS = 80;
const MAX_CAUSES = 20;
const CAUSE_HEADINGS = {
  RELEVANCE_INPUT: "Caused by",
  RELEVANCE_CANDIDATE: "Possible causes",
  RELEVANCE_UNRELATED: "Other differences",
};

async function loadRun(runId, signal) {
  const { record, nodes } = await readRun(runId, signal);
  const results = ({ outputs = [] }) => new Map(
    outputs.map(describeValue).filter(({ kind }) => kind).map(({ name, text }) => [name, text]));
  const outputs = new Map(nodes.map((node) => [node.path, results(node)]));
  const timeline = await call("DiagramService/GetTimeline", { runId, pageSize: 1000 }, signal);
  const initialParameters = withoutHidden(record.initialParameters);
  const parameters = new Map(initialParameters.map(({ name, json }) => [name, json]));
  const rows = new Map((timeline.rows ?? []).map((row) => [row.path, row]));
  return { run: timeline.summary, parameters, rows, outputs };
}

export function Compare({ leftId, rightId, setError }) {
  const [pair, setPair] = useState(null);
  const [choices, setChoices] = useState([]);
  useEffect(() => {
    const controller = new AbortController();
    const load = async () => {
      const left = await loadRun(leftId, controller.signal);
      const request = { pipeline: left.run.pipeline, pageSize: MAX_CHOICES };
      const { runs = [] } = await call("RunService/ListRuns", request, controller.signal);
      const others = runs.filter((run) => run.runId !== leftId);
      const earlier = others.filter((run) => run.submitTime < left.run.submitTime);
      // The last successful run is the most useful baseline.
      const best = earlier.find((run) => run.status === "RUN_STATUS_SUCCEEDED") ?? others[0];
      const chosen = rightId ?? best?.runId;
      const right = chosen && (await loadRun(chosen, controller.signal));
      const isOffered = !right || others.some((run) => run.runId === chosen);
      setChoices(isOffered ? others : [right.run, ...others]);
      setPair([left, right]);
    };
    load().catch((error) => controller.signal.aborted || setError(error));
    return () => controller.abort();
  }, [leftId, rightId]);
  if (!pair) return html`<h1>Compare ${leftId}</h1>`;
  const [left, right] = pair;
  const choose = (event) => (location.hash = routeUrl("compare", leftId, event.target.value));
  return html`
    <h1>Compare <a href=${routeUrl("run", leftId)}>${leftId}</a> with ${" "}
      <select aria-label="run to compare with" value=${right?.run.runId} onChange=${choose}>
        ${choices.map((run) => html`<option value=${run.runId}>
          ${run.runId} (${formatDateTime(parseTime(run.submitTime))})</option>`)}
      </select></h1>
    ${right ? html`<${Causes} leftId=${left.run.runId} rightId=${right.run.runId} />
        <${Differences} left=${left} right=${right} />`
      : html`<p class="muted">This pipeline has no other runs.</p>`}`;
}

function Causes({ leftId, rightId }) {
  const [diff, setDiff] = useState(null);
  useEffect(() => {
    const controller = new AbortController();
    setDiff(null);
    // The other run is the baseline, so that a change reads from old to new.
    const request = { leftRunId: rightId, rightRunId: leftId, maxSteps: 1 };
    call("RunService/DiffRuns", request, controller.signal)
      .then(setDiff, (error) => controller.signal.aborted || setDiff({ error }));
    return () => controller.abort();
  }, [leftId, rightId]);
  if (!diff) return html`<p class="muted">Looking for the first difference…</p>`;
  if (diff.error) return html`<p class="muted">No causes: ${diff.error.message}</p>`;
  const { causes = [], steps: [first] = [], untracedSteps = [] } = diff;
  const group = ([relevance, heading]) => {
    const all = causes.filter((cause) => cause.relevance === relevance);
    return all.length > 0 && html`<h2>${heading}</h2>
      <ul class="explanations">${all.slice(0, MAX_CAUSES).map((it) => html`<${Cause} ...${it} />`)}
        ${all.length > MAX_CAUSES && html`<li>and ${all.length - MAX_CAUSES} more</li>`}</ul>`;
  };
  return html`
    <p>${first ? html`From ${rightId} to ${leftId}, results first differ in <b>${first.path}</b>.`
      : "The runs have the same results."}</p>
    ${Object.entries(CAUSE_HEADINGS).map(group)}
    ${untracedSteps.length > 0 && html`<p class="muted">${untracedSteps[0]} was not traced in both
      runs. <code>dagmar run --trace</code> records what steps read.</p>`}`;
}

function Cause({ difference: { subject, left, right }, textDiff }) {
  const value = (text = "none") => html`<code>${text.slice(0, MAX_CHARS)}</code>`;
  const hasValues = left !== undefined || right !== undefined;
  return html`<li>${subject}${" "}
    ${textDiff ? html`<${ScrollBox}><pre>${textDiff}</pre><//>`
      : hasValues && html`${value(left)} → ${value(right)}`}</li>`;
}

function Differences({ left, right }) {
  const allKeys = (field) => [...new Set([...left[field].keys(), ...right[field].keys()])];
  const differs = (name) => left.parameters.get(name) !== right.parameters.get(name);
  const parameters = allKeys("parameters").filter(differs);
  const head = html`<thead><tr><td></td><th>${left.run.runId}</th><th>${right.run.runId}</th></tr>
    </thead>`;
  return html`
    ${left.run.graphDigest !== right.run.graphDigest &&
      html`<p>The pipeline definition changed between these runs.</p>`}
    <h2>Parameters</h2>
    ${parameters.length === 0 ? html`<p class="muted">No differences.</p>` : html`
      <${ScrollBox}><table>${head}<tbody>${parameters.map((name) => html`
        <tr key=${name}><th scope="row">${name}</th>
          <td><code>${left.parameters.get(name) ?? "–"}</code></td>
          <td><code>${right.parameters.get(name) ?? "–"}</code></td></tr>`)}</tbody></table><//>`}
    <h2>Steps</h2>
    <${ScrollBox}><table>${head}<tbody>${allKeys("rows").map((path) => html`
      <${StepRow} key=${path} path=${path} sides=${[left, right]} />`)}</tbody></table><//>`;
}

function StepRow({ path, sides }) {
  const rows = sides.map((side) => side.rows.get(path));
  const times = rows.map((row) =>
    row?.endTime ? parseTime(row.endTime) - parseTime(row.startTime) : 0);
  const isSlower = times[0] > 100 && times[0] > times[1] * SLOWDOWN_THRESHOLD;
  const statusDiffers = rows[0]?.status !== rows[1]?.status;
  const outputs = sides.map((side) => side.outputs.get(path));
  const names = outputs.every(Boolean) ? outputs.flatMap((values) => [...values.keys()]) : [];
  const changed = [...new Set(names)]
    .filter((name) => outputs[0].get(name) !== outputs[1].get(name));
  const value = (name, text = "–") => html`<div key=${name}>
    <code>${name} = ${text.slice(0, MAX_CHARS)}${text.length > MAX_CHARS && "…"}</code></div>`;
  const mark = statusDiffers ? "different state"
    : changed.length ? "different outputs" : isSlower && "slower";
  const cell = (row, index) => html`<td key=${index}>${row
    ? html`<a href=${routeUrl("run", sides[index].run.runId, path)}>
        <${Status} status=${row.status} /></a>
        ${" "}${times[index] > 0 && formatDuration(times[index])}
        ${changed.map((name) => value(name, outputs[index].get(name)))}`
    : html`<span class="muted">not in this run</span>`}</td>`;
  return html`<tr class=${mark ? "differs" : ""}>
    <th scope="row">${path}</th>${rows.map(cell)}
    <td>${mark && `◀ ${mark}`}</td></tr>`;
}
