// One run: its timeline, and everything about the run or the step that is selected.

import { useEffect, useState } from "preact/hooks";
import { call, readRun, requestId } from "page/api";
import { Graph } from "page/graph";
import { Logs } from "page/logs";
import { Rights, RunState, Told, Values, Wide, html } from "page/parts";
import { duration } from "page/runs";
import { Timeline, useNow, useTimeline } from "page/timeline";
import {
  at, clock, countsOf, exitOf, isLive, isPaused, isRunning, link, rowIn, span, stateOf, took,
  valueOf,
} from "page/words";

const ROWS = 200;

// Changes whenever something has happened in a run.
const standing = (run) => JSON.stringify([run.generation, run.state, run.reason, run.counts]);

export function Run({ runId, path, tell }) {
  const [parts, setParts] = useState(new Map([["", ROWS]]));
  // The parts around a selected step open, so that its row can be seen.
  useEffect(() => {
    const closed = partsAround(path).filter((part) => !parts.has(part));
    if (closed.length) setParts(new Map([...parts, ...closed.map((part) => [part, ROWS])]));
  }, [path]);
  const [isGraph, setGraph] = useState(false);
  const [round, setRound] = useState(0);
  const again = () => setRound(round + 1);
  const shown = useTimeline(runId, parts, path, tell, round);
  if (!shown) return html`<h1>${runId}</h1>`;
  const { run } = shown;
  return html`
    <header class="run">
      <h1><a href=${link("run", runId)}>${runId}</a></h1>
      <${RunState} run=${run} />
      <a href=${link("pipeline", run.pipeline)} title="its last runs">${run.pipeline}</a>
      ${run.tag && html`<span class="tag">${run.tag}</span>`}
      <${Took} run=${run} />
      <span class="quiet">${clock(at(run.submitTime))}</span>
      ${isLive(run) && html`<${Outlook} run=${run} />`}
      <span class="quiet">${countsOf(run.counts)}</span>
      <a href=${link("compare", runId)}>compare</a>
      <${Rights}>${isRunning(run) ? html`<${Pause} ...${{ run, tell, again }} />
          <${Cancel} runId=${runId} tell=${tell} />`
        : html`<${Retry} ...${{ run, tell, again }}>Retry<//>`}<//>
    </header>
    <div class="halves">
      <section aria-label="steps">
        <div class="tabs" role="group" aria-label="view">
          <button aria-pressed=${!isGraph} onClick=${() => setGraph(false)}>Timeline</button>
          <button aria-pressed=${isGraph} onClick=${() => setGraph(true)}>Graph</button>
        </div>
        ${isGraph
          ? html`<${Graph} runId=${runId} when=${standing(run)} />`
          : html`<${Timeline} ...${{ shown, selected: path, parts, setParts }} />`}
      </section>
      <section aria-label="details" class="details">
        ${path
          ? html`<${Step} key=${path} ...${{ runId, path, run, tell, again }} />`
          : html`<${Whole} runId=${runId} run=${run} />`}
      </section>
    </div>`;
}

function Took({ run }) {
  useNow(isRunning(run));
  return html`<span>${duration(run)}</span>`;
}

// When the run should end, as long as earlier runs say something about it.
function Outlook({ run }) {
  const ask = (signal) => call("RunService/EstimateEnd", { runId: run.runId }, signal);
  const { value } = useAnswer(ask, [run.runId, standing(run)]);
  const now = useNow(true);
  if (!value?.runs) return null;
  const says = `judged by ${value.runs} earlier runs of ${run.pipeline}`;
  const [first, last] = [value.earliestTime, value.latestTime].map((time) => at(time) - now);
  let ends = "takes longer than usual";
  if (last > 0) ends = first > 0 ? `ends in ${took(first)} to ${took(last)}` : `ends within ${took(last)}`;
  return html`<span title=${says}>${ends}</span>`;
}

function partsAround(path) {
  const names = path ? path.split(".") : [];
  return ["", ...names.slice(1).map((_, place) => names.slice(0, place + 1).join("."))];
}

// Runs failed steps again, or the one at `path`; then follows the run anew.
function Retry({ run, path, tell, again, children }) {
  const [isBusy, setBusy] = useState(false);
  if (!path && run.status === "RUN_STATUS_SUCCEEDED") return null;
  const retry = async () => {
    setBusy(true);
    const steps = path ? [path] : [];
    try {
      await call("RunService/RetryRun", { requestId: requestId(), runId: run.runId, steps });
      again();
    } catch (problem) {
      tell(problem);
    }
    setBusy(false);
  };
  return html`<button disabled=${isBusy} onClick=${retry}>${children}</button>`;
}

function Pause({ run, tell, again }) {
  const goesOn = isPaused(run);
  const pause = () => {
    const request = { requestId: requestId(), runId: run.runId, goesOn };
    return call("RunService/PauseRun", request).then(again, tell);
  };
  const says = goesOn ? "Steps begin again" : "Steps that run go on, and no other begins";
  return html`<button title=${says} onClick=${pause}>${goesOn ? "Continue" : "Pause"}</button>`;
}

function Cancel({ runId, tell }) {
  const [isAsked, setAsked] = useState(false);
  const cancel = async () => {
    const request = { requestId: requestId(), runId, reason: "cancelled on the page" };
    try {
      await call("RunService/CancelRun", request);
    } catch (problem) {
      tell(problem);
    }
    setAsked(false);
  };
  if (!isAsked) return html`<button onClick=${() => setAsked(true)}>Cancel</button>`;
  return html`<span role="group">End this run and its steps?
    <button class="danger" onClick=${cancel}>Cancel the run</button>
    <button onClick=${() => setAsked(false)}>No</button></span>`;
}

// Asks again whenever `when` changes.
function useAnswer(ask, when) {
  const [answer, setAnswer] = useState({});
  useEffect(() => {
    const stop = new AbortController();
    const take = (told) => stop.signal.aborted || setAnswer(told);
    ask(stop.signal).then((value) => take({ value }), (problem) => take({ problem }));
    return () => stop.abort();
  }, when);
  return answer;
}

function Why({ runId, path, when }) {
  const ask = (signal) => call("RunService/Why", { runId, path }, signal);
  const { value, problem } = useAnswer(ask, [runId, path, when]);
  if (problem) return html`<${Told} problem=${problem} />`;
  const reason = ({ path: place, sentence, details = [], asks }) => html`
    <li>${place && place !== path && html`<a href=${link("run", runId, place)}>${place}</a>: `}
      ${sentence}${asks && html` <${Rights}>
        <${Approve} key=${place} runId=${runId} path=${place || path} /><//>`}
      ${details.map((detail) => html`<div class="quiet">${detail}</div>`)}</li>`;
  return html`<ul class="why">${(value?.reasons ?? []).map(reason)}</ul>`;
}

function Approve({ runId, path }) {
  const [answer, setAnswer] = useState("");
  const tell = (refuse) => async () => {
    setAnswer("…");
    const asked = call("RunService/ApproveStep", { runId, path, refuse });
    const words = refuse ? "refused" : "approved";
    setAnswer(await asked.then(() => words, (problem) => problem.message));
  };
  if (answer) return html`<span role="status">${answer}</span>`;
  return html`<span role="group" aria-label="answer">
    <button class="small" onClick=${tell(false)}>Approve</button>${" "}
    <button class="small danger" onClick=${tell(true)}>Refuse</button></span>`;
}

function Whole({ runId, run }) {
  const ask = (signal) => readRun(runId, signal);
  const { value } = useAnswer(ask, [runId, run.generation, run.status]);
  const { record, nodes = [], isWhole } = value ?? {};
  const [before, after] = [record?.parametersAtStart, record?.parametersAtEnd];
  const files = nodes.flatMap(({ path, outputs = [] }) => outputs
    .filter((output) => valueOf(output).kind === "file")
    .map((output) => ({ ...output, name: `${output.name} of ${path}` })));
  const which = isWhole && files.length <= ROWS ? "Files" : "The first files";
  const hasChanged = !isRunning(run) && JSON.stringify(before) !== JSON.stringify(after);
  return html`
    <h2>Why</h2>
    <${Why} runId=${runId} path="" when=${standing(run)} />
    <${Logs} runId=${runId} path="" run=${run} />
    <${Values} title="Parameters" values=${before} />
    ${hasChanged && html`<${Values} title="Parameters at the end" values=${after} />`}
    ${!isRunning(run) && html`<${Values} files=${which} values=${files.slice(0, ROWS)} />`}`;
}

function Step({ runId, path, run, tell, again }) {
  const [attempt, setAttempt] = useState(0);
  const when = [runId, path, standing(run)];
  const ask = (signal) => call("PictureService/GetTimeline", { runId, path }, signal);
  const { value } = useAnswer(ask, when);
  const row = rowIn(run, value?.rows?.find((one) => one.path === path));
  const attempts = row?.attempts ?? [];
  const parameters = attempts.at(-1)?.parameters;
  const mayRetry = !isRunning(run) || stateOf(row?.status).word === "failed";
  return html`
    <h2>${path}</h2>
    ${mayRetry && html`<${Rights}><p><${Retry} ...${{ run, path, tell, again }}>
      Run this step again, and what follows<//></p><//>`}
    <${Why} runId=${runId} path=${path} when=${when.join()} />
    ${attempts.length === 0 && row?.reason && html`<p>${row.reason}</p>`}
    ${attempts.length > 0 && html`<${Attempts} ...${{ attempts, attempt, setAttempt }} />`}
    <${Logs} ...${{ runId, path, attempt, run }} />
    <${Values} title="Parameters of the step" files="Files of earlier steps" values=${parameters} />
    <${Values} title="Results" values=${row?.outputs} />`;
}

function Attempts({ attempts, attempt, setAttempt }) {
  const row = (one, place) => {
    const isChosen = one.number === attempt;
    const { word } = stateOf(one.status);
    const hasNoEnd = ["running", "interrupted"].includes(word);
    return html`<tr key=${place}>
      <th scope="row">${attempts.length > 1
        ? html`<button class="small" aria-pressed=${isChosen}
            onClick=${() => setAttempt(isChosen ? 0 : one.number)}>attempt ${one.number}</button>`
        : "attempt 1"}</th>
      <td>${word} ${exitOf(one)}</td>
      <td class="number">${hasNoEnd ? "" : took(span(one.duration))}</td>
      <td>${one.worker}</td>
      <td title=${clock(at(one.startTime))}>${new Date(one.startTime).toLocaleTimeString()}</td>
    </tr>`;
  };
  return html`<${Wide}><table><tbody>${attempts.map(row)}</tbody></table><//>`;
}
