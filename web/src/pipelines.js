// The deployed pipelines of a cluster, with their partitions, versions and backfills.

import { useState } from "preact/hooks";
import { call } from "ui/api";
import { IfAuthorized, ScrollBox, Status, Values, html, usePolling } from "ui/components";
import { formatDateTime, parseTime, routeUrl } from "ui/format";

const formatTime = (time) => (time ? formatDateTime(parseTime(time)) : "");
// `queued` for PARTITION_STATE_QUEUED.
const enumWord = (name = "") => name.split("_").pop().toLowerCase();

export function Pipelines({ name, setError }) {
  const [refreshCount, setRefreshCount] = useState(0);
  const load = (signal) => name
    ? call("PipelineService/GetPipeline", { name }, signal)
    : call("PipelineService/ListPipelines", {}, signal);
  const response = usePolling(load, setError, [refreshCount]);
  const setPaused = (paused) => call("PipelineService/PausePipeline", { name, paused })
    .then(() => setRefreshCount(refreshCount + 1), setError);
  const View = response?.isUnsupported ? NoCluster : name ? Details : List;
  return html`<h1>${name ?? "Pipelines"}</h1>
    ${response && html`<${View} ...${response} setPaused=${setPaused} />`}`;
}

function NoCluster() {
  return html`<p>Deployed pipelines need a coordinator. To start one on this machine, run${" "}
    <code>dagmar dev</code></p>`;
}

function List({ pipelines = [], nextPageToken }) {
  if (pipelines.length === 0) {
    return html`<p class="muted">No pipelines yet. To deploy one, run${" "}
      <code>dagmar deploy FILE</code></p>`;
  }
  const cells = (pipeline) => [
    html`<a href=${routeUrl("pipelines", pipeline.name)}>${pipeline.name}</a>`,
    pipeline.version?.number,
    pipeline.lastRun && html`<${Status} status=${pipeline.lastRun.status} />`,
    runLink(pipeline.lastRun?.runId),
    pipeline.pausedBy ? "paused" : formatTime(pipeline.nextRunTime),
    html`${triggers(pipeline)}${errors(pipeline)}`,
  ];
  const headers = ["Pipeline", "Version", "State", "Last run", "Next run", "Triggers"];
  return html`<${Table} headers=${headers} rows=${pipelines.map(cells)} />
    ${nextPageToken && html`<p class="muted">These are the first ${pipelines.length} pipelines.
      To list all, run <code>dagmar pipeline ls</code></p>`}`;
}

function Details({ pipeline, parameters, partitions = [], versions = [], backfills = [], setPaused }) {
  const { name, description, pausedBy, nextRunTime, lastRun, activeRuns = 0, queuedRuns = 0 } = pipeline;
  const facts = [
    ["Triggers", triggers(pipeline) || "none"],
    ["Paused by", pausedBy],
    ["Next run", formatTime(nextRunTime)],
    ["Last run", lastRun && html`${runLink(lastRun.runId)} <${Status} status=${lastRun.status} />`],
    ["Runs", html`${activeRuns} running, ${queuedRuns} queued ·${" "}
      <a href=${routeUrl("pipeline", name)}>Run history</a>`],
  ].filter(([, value]) => value);
  const partitionCells = ({ key, state, run, waitingFor = [] }) =>
    [key, partitionState(state), runLink(run?.runId), run?.version, waitingFor.join(", ")];
  const versionCells = ({ number, createTime, author, commit, isDirty }) => [
    `${number}${number === pipeline.version?.number ? " (current)" : ""}`,
    formatTime(createTime),
    author?.name,
    commit && `${commit.slice(0, 10)}${isDirty ? " with changes" : ""}`,
  ];
  const backfillCells = ({ id, first, last, state, total, succeeded = 0, failed = 0, author }) =>
    [id, `${first}..${last}`, enumWord(state), `${succeeded} of ${total}`, failed, author];
  return html`${description && html`<p>${description}</p>`}
    ${errors(pipeline)}
    <${IfAuthorized}><p><button onClick=${() => setPaused(!pausedBy)}>
      ${pausedBy ? "Resume" : "Pause"}</button></p><//>
    <h2>Overview</h2>
    <dl class="values facts">${facts.map(([label, value]) =>
      html`<div key=${label}><dt>${label}</dt><dd>${value}</dd></div>`)}</dl>
    <${Values} title="Parameters" values=${parameters} />
    <${Table} title="Partitions" rows=${partitions.map(partitionCells).reverse()}
      headers=${["Partition", "State", "Run", "Version", "Waiting for"]} />
    <${Table} title="Backfills" rows=${backfills.map(backfillCells)}
      headers=${["Backfill", "Partitions", "State", "Done", "Failed", "By"]} />
    <${Table} title="Versions" rows=${versions.map(versionCells)}
      headers=${["Version", "Deployed", "By", "Commit"]} />`;
}

function Table({ title, headers, rows }) {
  if (rows.length === 0) return null;
  return html`${title && html`<h2>${title}</h2>`}
    <${ScrollBox}><table class="runs">
      <thead><tr>${headers.map((header) => html`<th>${header}</th>`)}</tr></thead>
      <tbody>${rows.map(([first, ...others]) => html`<tr><th scope="row">${first}</th>
        ${others.map((cell) => html`<td>${cell}</td>`)}</tr>`)}</tbody></table><//>`;
}

const runLink = (runId) => runId && html`<a href=${routeUrl("run", runId)}>${runId}</a>`;

const errors = (pipeline) =>
  (pipeline.errors ?? []).map((error) => html`<div class="error">${error}</div>`);

function partitionState(state) {
  const word = enumWord(state);
  if (["missing", "waiting", "queued"].includes(word)) return html`<span class="muted">${word}</span>`;
  return html`<${Status} status=${`RUN_STATUS_${word.toUpperCase()}`} />`;
}

function triggers({ cron, timeZone = "", upstream = [], objects }) {
  return [
    cron && `schedule ${cron} ${timeZone}`,
    upstream.length > 0 && `success of ${upstream.join(", ")}`,
    objects && `objects in ${objects}`,
  ].filter(Boolean).join("; ");
}
