// A pipeline's last runs side by side: a column for each run, a row for each step.

import { useRef } from "preact/hooks";
import { call } from "page/api";
import { Wide, html, useFresh } from "page/parts";
import { duration } from "page/runs";
import {
  begun, clock, countsOf, isInterrupted, isLive, link, plural, rowIn, stateOf,
} from "page/words";

const RUNS = 30;
const STEPS = 500;

// The steps of the `known` nights are read again only if they can have changed.
async function read(pipeline, known, signal) {
  const list = await call("RunService/ListRuns", { pipeline, pageSize: RUNS }, signal);
  const one = async (run) => {
    const same = known.find((night) => JSON.stringify(night.run) === JSON.stringify(run));
    if (same && !isLive(run)) return same;
    const request = { runId: run.runId, most: STEPS };
    const { steps = [] } = await call("RunService/GetProgress", request, signal);
    return { run, steps: new Map(steps.map((step) => [step.name, rowIn(run, step)])) };
  };
  const nights = await Promise.all((list.runs ?? []).map(one));
  // A retried run stays in its night.
  return nights.sort((one, other) => begun(other.run) - begun(one.run));
}

export function Nights({ pipeline, tell }) {
  const known = useRef([]);
  const ask = async (signal) => (known.current = await read(pipeline, known.current, signal));
  const nights = useFresh(ask, tell, [pipeline]);
  return html`
    <h1>${pipeline}</h1>
    ${nights && (nights.length ? html`<${Grid} nights=${nights} />`
      : html`<p class="quiet">No run of this pipeline.</p>`)}`;
}

function Grid({ nights }) {
  // The newest run says the order; steps of older versions of the pipeline follow.
  const names = [...new Set(nights.flatMap(({ steps }) => [...steps.keys()]))];
  const columns = [...nights].reverse();
  return html`
    <p class="quiet">${plural(nights.length, "run")}, the newest on the right.</p>
    <${Wide} isAtEnd=${true}><table class="nights">
      <thead><tr><td></td>${columns.map(({ run }) => html`
        <th scope="col" key=${run.runId}><${Head} run=${run} /></th>`)}</tr></thead>
      <tbody>${names.map((name) => html`
        <tr key=${name}><th scope="row">${name}</th>${columns.map(({ run, steps }) => html`
          <td key=${run.runId}><${Cell} run=${run} name=${name} step=${steps.get(name)} /></td>`)}
        </tr>`)}</tbody>
    </table><//>`;
}

function Head({ run }) {
  const time = new Date(begun(run));
  const part = (options) => time.toLocaleDateString(undefined, options);
  const { kind, symbol, word } = stateOf(isInterrupted(run) ? "INTERRUPTED" : run.status);
  const says = `${run.runId}: ${word}, ${clock(time)}, ${duration(run)}`;
  return html`<a class="cell ${kind}" href=${link("run", run.runId)} title=${says}>
    <small>${part({ weekday: "short" })}<br />${part({ month: "numeric", day: "numeric" })}</small>
    <span aria-hidden="true">${symbol}</span><span class="unseen">${word}</span></a>`;
}

function Cell({ run, name, step }) {
  if (!step) return null;
  const { kind, symbol, word } = stateOf(step.status);
  const says = [`${name}: ${word}`, step.reason, countsOf(step.counts)].filter(Boolean).join(", ");
  return html`<a class="cell ${kind}" href=${link("run", run.runId, name)} title=${says}
    aria-label=${`${run.runId} ${says}`}>${symbol}</a>`;
}
