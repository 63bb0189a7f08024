// The run view: a timeline or graph, and details of the run or the selected step.

import { useEffect, useState } from "preact/hooks";
import { call, readRun, requestId } from "ui/api";
import { Artifacts } from "ui/artifacts";
import { ErrorAlert, IfAuthorized, RunState, ScrollBox, Values, html } from "ui/components";
import {
  ancestorsOf, displayRow, formatCounts, formatDateTime, formatDuration, formatExit,
  isLive, isPaused, isRunning, parseDuration, parseTime, routeUrl, statusStyle, withoutHidden,
} from "ui/format";
import { Graph } from "ui/embedded_diagram";
import { Logs } from "ui/logs";
import { MetricCharts } from "ui/metrics";
import { formatRunDuration } from "ui/runs";
import { Timeline, useNow, useTimeline } from "ui/timeline";

const PAGE_SIZE = 200;

// Changes whenever the run makes progress.
const revisionOf = (run) => JSON.stringify([run.generation, run.state, run.reason, run.counts]);

export function Run({ runId, path, setError }) {
  const [expanded, setExpanded] = useState(new Map([["", PAGE_SIZE]]));
  // Expand the ancestors of the selected step, so that its row is visible.
  useEffect(() => {
    const collapsed = ancestorsOf(path).filter((ancestor) => !expanded.has(ancestor));
    const added = collapsed.map((ancestor) => [ancestor, PAGE_SIZE]);
    if (added.length) setExpanded(new Map([...expanded, ...added]));
  }, [path]);
  const [isGraph, setGraph] = useState(false);
  const [refreshCount, setRefreshCount] = useState(0);
  const refresh = () => setRefreshCount(refreshCount + 1);
  const timeline = useTimeline(runId, expanded, path, setError, refreshCount);
  if (!timeline) return html`<h1>${runId}</h1>`;
  const { run } = timeline;
  return html`
    <header class="run">
      <h1><a href=${routeUrl("run", runId)}>${runId}</a></h1>
      <${RunState} run=${run} />
      <a href=${routeUrl("pipeline", run.pipeline)} title="Run history">${run.pipeline}</a>
      ${run.version > 0 && html`<span class="muted">version ${run.version}</span>`}
      ${run.partition && html`<span class="tag" title="Partition">${run.partition}</span>`}
      ${run.tag && html`<span class="tag">${run.tag}</span>`}
      <${Elapsed} run=${run} />
      <span class="muted">${formatDateTime(parseTime(run.submitTime))}</span>
      ${isLive(run) && html`<${Eta} run=${run} />`}
      <span class="muted">${formatCounts(run.counts)}</span>
      <a href=${routeUrl("compare", runId)}>Compare</a>
      <${IfAuthorized}>${isRunning(run) ? html`<${PauseButton} ...${{ run, setError, refresh }} />
          <${CancelButton} runId=${runId} setError=${setError} />`
        : html`<${RetryButton} ...${{ run, setError, refresh }}>Retry<//>`}<//>
    </header>
    <div class="split">
      <section aria-label="steps">
        <div class="tabs" role="group" aria-label="view">
          <button aria-pressed=${!isGraph} onClick=${() => setGraph(false)}>Timeline</button>
          <button aria-pressed=${isGraph} onClick=${() => setGraph(true)}>Graph</button>
        </div>
        ${isGraph
          ? html`<${Graph} runId=${runId} revision=${revisionOf(run)} />`
          : html`<${Timeline} ...${{ timeline, selected: path, expanded, setExpanded }} />`}
      </section>
      <section aria-label="details" class="details">
        ${path
          ? html`<${StepDetails} key=${path} ...${{ runId, path, run, setError, refresh }} />`
          : html`<${RunDetails} runId=${runId} run=${run} />`}
      </section>
    </div>`;
}

function Elapsed({ run }) {
  useNow(isRunning(run));
  return html`<span>${formatRunDuration(run)}</span>`;
}

// The estimated end of the run, if earlier runs allow an estimate.
function Eta({ run }) {
  const load = (signal) => call("RunService/EstimateEndTime", { runId: run.runId }, signal);
  const { value } = useQuery(load, [run.runId, revisionOf(run)]);
  const now = useNow(true);
  if (!value?.runCount) return null;
  const title = `Estimated from ${value.runCount} earlier runs of ${run.pipeline}`;
  const earliest = parseTime(value.earliestTime) - now;
  const latest = parseTime(value.latestTime) - now;
  let text = "taking longer than usual";
  if (latest > 0) {
    text = earliest > 0
      ? `${formatDuration(earliest)} to ${formatDuration(latest)} remaining`
      : `up to ${formatDuration(latest)} remaining`;
  }
  return html`<span title=${title}>${text}</span>`;
}

// Retries the failed steps, or the one at `path`, and then refreshes the view.
function RetryButton({ run, path, setError, refresh, children }) {
  const [isBusy, setBusy] = useState(false);
  if (!path && run.status === "RUN_STATUS_SUCCEEDED") return null;
  const retry = async () => {
    setBusy(true);
    const steps = path ? [path] : [];
    try {
      await call("RunService/RetryRun", { requestId: requestId(), runId: run.runId, steps });
      refresh();
    } catch (error) {
      setError(error);
    }
    setBusy(false);
  };
  return html`<button disabled=${isBusy} onClick=${retry}>${children}</button>`;
}

function PauseButton({ run, setError, refresh }) {
  const resume = isPaused(run);
  const toggle = () => {
    const request = { requestId: requestId(), runId: run.runId, resume };
    return call("RunService/PauseRun", request).then(refresh, setError);
  };
  const title = resume ? "Allow new steps to start" : "Let running steps finish, but start no more";
  return html`<button title=${title} onClick=${toggle}>${resume ? "Resume" : "Pause"}</button>`;
}

function CancelButton({ runId, setError }) {
  const [isConfirming, setConfirming] = useState(false);
  const cancel = async () => {
    const request = { requestId: requestId(), runId, reason: "cancelled from the web UI" };
    try {
      await call("RunService/CancelRun", request);
    } catch (error) {
      setError(error);
    }
    setConfirming(false);
  };
  if (!isConfirming) return html`<button onClick=${() => setConfirming(true)}>Cancel</button>`;
  return html`<span role="group">Cancel this run and stop its steps?
    <button class="danger" onClick=${cancel}>Cancel run</button>
    <button onClick=${() => setConfirming(false)}>Keep running</button></span>`;
}

// Calls `load` whenever `deps` change.
function useQuery(load, deps) {
  const [result, setResult] = useState({});
  useEffect(() => {
    const controller = new AbortController();
    const settle = (outcome) => controller.signal.aborted || setResult(outcome);
    load(controller.signal).then((value) => settle({ value }), (error) => settle({ error }));
    return () => controller.abort();
  }, deps);
  return result;
}

function Explanations({ runId, path, revision }) {
  const load = (signal) => call("RunService/ExplainRun", { runId, path }, signal);
  const { value, error } = useQuery(load, [runId, path, revision]);
  if (error) return html`<${ErrorAlert} error=${error} />`;
  const item = ({ path: stepPath, message, details = [], awaitingApproval }) => html`
    <li>${stepPath && stepPath !== path &&
        html`<a href=${routeUrl("run", runId, stepPath)}>${stepPath}</a>: `}
      ${message}${awaitingApproval && html` <${IfAuthorized}>
        <${ApprovalButtons} key=${stepPath} runId=${runId} path=${stepPath || path} /><//>`}
      ${details.map((detail) => html`<div class="muted">${detail}</div>`)}</li>`;
  return html`<ul class="explanations">${(value?.explanations ?? []).map(item)}</ul>`;
}

function ApprovalButtons({ runId, path }) {
  const [result, setResult] = useState("");
  const decide = (reject) => async () => {
    setResult("…");
    const pending = call("RunService/ApproveStep", { runId, path, reject });
    const decision = reject ? "rejected" : "approved";
    setResult(await pending.then(() => decision, (error) => error.message));
  };
  if (result) return html`<span role="status">${result}</span>`;
  return html`<span role="group" aria-label="approval">
    <button class="small" onClick=${decide(false)}>Approve</button>${" "}
    <button class="small danger" onClick=${decide(true)}>Reject</button></span>`;
}

function RunDetails({ runId, run }) {
  const load = (signal) => readRun(runId, signal);
  const { value } = useQuery(load, [runId, run.generation, run.status]);
  const initial = withoutHidden(value?.record?.initialParameters);
  const final = withoutHidden(value?.record?.finalParameters);
  const hasChanged = !isRunning(run) && JSON.stringify(initial) !== JSON.stringify(final);
  return html`
    <h2>Summary</h2>
    <${Trigger} context=${value?.record?.context} />
    <${Explanations} runId=${runId} path="" revision=${revisionOf(run)} />
    <${Logs} runId=${runId} path="" run=${run} />
    <${Values} title="Parameters" values=${initial} />
    ${hasChanged && html`<${Values} title="Final parameters" values=${final} />`}
    ${!isRunning(run) &&
      html`<${Artifacts} key=${runId} runId=${runId} step="" revision=${run.generation} />`}`;
}

// The events that started a run, in the words of `dagmar show`.
function Trigger({ context = {} }) {
  const { deployment = {}, scheduledTime } = context;
  const { trigger, upstreamRuns = [], object, backfill, parent, idempotencyKey } = deployment;
  const user = (context.firstSubmitter ?? context.submitter)?.name;
  const link = (id) => html`<a href=${routeUrl("run", id)}>${id}</a>`;
  const events = [
    scheduledTime && `schedule at ${formatDateTime(parseTime(scheduledTime))}`,
    trigger === "TRIGGER_KIND_MANUAL" && `started by ${user}`,
    parent && html`a step of ${link(parent.runId)}`,
    ...upstreamRuns.map((id) => html`success of ${link(id)}`),
    object && `new object ${object}`,
    backfill && `backfill ${backfill}`,
    idempotencyKey && `idempotency key ${idempotencyKey}`,
  ].filter(Boolean);
  if (events.length === 0) return null;
  return html`<p>Trigger: ${events.flatMap((event) => ["; ", event]).slice(1)}</p>`;
}

function StepDetails({ runId, path, run, setError, refresh }) {
  const [attempt, setAttempt] = useState(0);
  const deps = [runId, path, revisionOf(run)];
  const load = (signal) => call("DiagramService/GetTimeline", { runId, path }, signal);
  const { value } = useQuery(load, deps);
  const row = displayRow(run, value?.rows?.find((candidate) => candidate.path === path));
  const attempts = row?.attempts ?? [];
  const parameters = withoutHidden(attempts.at(-1)?.parameters);
  const canRetry = !isRunning(run) || statusStyle(row?.status).label === "failed";
  return html`
    <h2>${path}</h2>
    ${value?.description && html`<p class="description">${value.description}</p>`}
    ${canRetry && html`<${IfAuthorized}><p><${RetryButton} ...${{ run, path, setError, refresh }}>
      Retry from this step<//></p><//>`}
    <${Explanations} runId=${runId} path=${path} revision=${deps.join()} />
    ${attempts.length === 0 && row?.reason && html`<p>${row.reason}</p>`}
    ${attempts.length > 0 && html`<${Attempts} ...${{ attempts, attempt, setAttempt }} />`}
    ${row?.cachedCount > 0 && !row.frameCount && html`<p class="muted">
      Cached: the step did not run. Its logs and outputs are from an earlier run.</p>`}
    <${Logs} ...${{ runId, path, attempt, run }} />
    <${MetricCharts} ...${{ run, path, attempt }} />
    <${Values} title="Input parameters" filesTitle="Upstream artifacts"
      values=${parameters} />
    <${Values} title="Outputs" values=${row?.outputs} />
    <${Artifacts} key=${`${runId}/${path}`} runId=${runId} step=${path}
      revision=${`${run.generation} ${row?.status}`} />`;
}

function Attempts({ attempts, attempt, setAttempt }) {
  const row = (record, index) => {
    const isSelected = record.number === attempt;
    const { label } = statusStyle(record.status);
    const isUnfinished = ["running", "interrupted"].includes(label);
    return html`<tr key=${index}>
      <th scope="row">${attempts.length > 1
        ? html`<button class="small" aria-pressed=${isSelected}
            onClick=${() => setAttempt(isSelected ? 0 : record.number)}>
            attempt ${record.number}</button>`
        : "attempt 1"}</th>
      <td>${label} ${formatExit(record)}</td>
      <td class="number">${isUnfinished ? "" : formatDuration(parseDuration(record.duration))}</td>
      <td>${record.worker}</td>
      <td title=${formatDateTime(parseTime(record.startTime))}>
        ${new Date(record.startTime).toLocaleTimeString()}</td>
    </tr>`;
  };
  return html`<${ScrollBox}><table><tbody>${attempts.map(row)}</tbody></table><//>`;
}
