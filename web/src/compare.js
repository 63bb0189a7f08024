// Two runs beside each other: what differs comes first.

import { useEffect, useState } from "preact/hooks";
import { call, readRun } from "page/api";
import { State, Wide, html } from "page/parts";
import { at, clock, link, took, valueOf } from "page/words";

const CHOICES = 50;
// Times that differ by less say nothing.
const SLOWER_BY = 1.3;
// Longer values are cut.
const LETTERS = 80;

async function read(runId, signal) {
  const { record, nodes } = await readRun(runId, signal);
  const results = ({ outputs = [] }) =>
    new Map(outputs.map(valueOf).filter(({ kind }) => kind).map(({ name, text }) => [name, text]));
  const outputs = new Map(nodes.map((node) => [node.path, results(node)]));
  const timeline = await call("PictureService/GetTimeline", { runId, pageSize: 1000 }, signal);
  const parameters = new Map((record.parametersAtStart ?? []).map((it) => [it.name, it.json]));
  const rows = new Map((timeline.rows ?? []).map((row) => [row.path, row]));
  return { run: timeline.summary, parameters, rows, outputs };
}

export function Compare({ one, other, tell }) {
  const [both, setBoth] = useState(null);
  const [choices, setChoices] = useState([]);
  useEffect(() => {
    const stop = new AbortController();
    const load = async () => {
      const left = await read(one, stop.signal);
      const request = { pipeline: left.run.pipeline, pageSize: CHOICES };
      const { runs = [] } = await call("RunService/ListRuns", request, stop.signal);
      const others = runs.filter((run) => run.runId !== one);
      const before = others.filter((run) => run.submitTime < left.run.submitTime);
      // The last run that went well tells most about one that did not.
      const best = before.find((run) => run.status === "RUN_STATUS_SUCCEEDED") ?? others[0];
      const chosen = other ?? best?.runId;
      const right = chosen && (await read(chosen, stop.signal));
      const isOffered = !right || others.some((run) => run.runId === chosen);
      setChoices(isOffered ? others : [right.run, ...others]);
      setBoth([left, right]);
    };
    load().catch((problem) => stop.signal.aborted || tell(problem));
    return () => stop.abort();
  }, [one, other]);
  if (!both) return html`<h1>Compare ${one}</h1>`;
  const [left, right] = both;
  const choose = (event) => (location.hash = link("compare", one, event.target.value));
  return html`
    <h1>Compare <a href=${link("run", one)}>${one}</a> with ${" "}
      <select aria-label="the other run" value=${right?.run.runId} onChange=${choose}>
        ${choices.map((run) => html`<option value=${run.runId}>
          ${run.runId} (${clock(at(run.submitTime))})</option>`)}
      </select></h1>
    ${right ? html`<${Differences} left=${left} right=${right} />`
      : html`<p class="quiet">There is no other run of this pipeline.</p>`}`;
}

function Differences({ left, right }) {
  const all = (part) => [...new Set([...left[part].keys(), ...right[part].keys()])];
  const differs = (name) => left.parameters.get(name) !== right.parameters.get(name);
  const parameters = all("parameters").filter(differs);
  const head = html`<thead><tr><td></td><th>${left.run.runId}</th><th>${right.run.runId}</th></tr>
    </thead>`;
  return html`
    ${left.run.graphDigest !== right.run.graphDigest &&
      html`<p>The pipeline itself has changed between these runs.</p>`}
    <h2>Parameters</h2>
    ${parameters.length === 0 ? html`<p class="quiet">The same.</p>` : html`
      <${Wide}><table>${head}<tbody>${parameters.map((name) => html`
        <tr key=${name}><th scope="row">${name}</th>
          <td><code>${left.parameters.get(name) ?? "–"}</code></td>
          <td><code>${right.parameters.get(name) ?? "–"}</code></td></tr>`)}</tbody></table><//>`}
    <h2>Steps</h2>
    <${Wide}><table>${head}<tbody>${all("rows").map((path) => html`
      <${Step} key=${path} path=${path} sides=${[left, right]} />`)}</tbody></table><//>`;
}

function Step({ path, sides }) {
  const rows = sides.map((side) => side.rows.get(path));
  const times = rows.map((row) => (row?.endTime ? at(row.endTime) - at(row.startTime) : 0));
  const isSlower = times[0] > 100 && times[0] > times[1] * SLOWER_BY;
  const isOther = rows[0]?.status !== rows[1]?.status;
  const outputs = sides.map((side) => side.outputs.get(path));
  const names = outputs.every(Boolean) ? outputs.flatMap((values) => [...values.keys()]) : [];
  const changed = [...new Set(names)].filter((it) => outputs[0].get(it) !== outputs[1].get(it));
  const value = (name, text = "–") => html`<div key=${name}>
    <code>${name} = ${text.slice(0, LETTERS)}${text.length > LETTERS && "…"}</code></div>`;
  const mark = isOther ? "other result" : changed.length ? "other values" : isSlower && "slower";
  const cell = (row, place) => html`<td key=${place}>${row
    ? html`<a href=${link("run", sides[place].run.runId, path)}><${State} of=${row.status} /></a>
        ${" "}${times[place] > 0 && took(times[place])}
        ${changed.map((name) => value(name, outputs[place].get(name)))}`
    : html`<span class="quiet">not there</span>`}</td>`;
  return html`<tr class=${mark ? "differs" : ""}>
    <th scope="row">${path}</th>${rows.map(cell)}
    <td>${mark && `◀ ${mark}`}</td></tr>`;
}
