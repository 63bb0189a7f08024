// The schedules of a cluster, with their next and recent runs.

import { useState } from "preact/hooks";
import { call } from "ui/api";
import { IfAuthorized, ScrollBox, html, usePolling } from "ui/components";
import { formatDateTime, parseTime, routeUrl, statusStyle } from "ui/format";

export function Schedules({ setError }) {
  const [refreshCount, setRefreshCount] = useState(0);
  const load = (signal) => call("ScheduleService/ListSchedules", {}, signal);
  const response = usePolling(load, setError, [refreshCount]);
  const refresh = () => setRefreshCount(refreshCount + 1);
  return html`<h1>Schedules</h1>
    ${response && html`<${ScheduleTable} ...${{ response, setError, refresh }} />`}`;
}

function ScheduleTable({ response, setError, refresh }) {
  if (response.isUnsupported) {
    return html`<p>Local schedules are managed by systemd or cron on this machine.
      To list them, run <code>dagmar schedule ls</code></p>`;
  }
  const { schedules = [] } = response;
  if (schedules.length === 0) {
    return html`<p class="muted">No schedules yet. To add one, run
      <code>dagmar schedule add FILE</code></p>`;
  }
  const row = (schedule) => html`<tr key=${schedule.name}>
    <th scope="row">${schedule.name}</th>
    <td>${schedule.nextRunTime ? formatDateTime(parseTime(schedule.nextRunTime)) : "never"}</td>
    <td><${RecentTicks} ticks=${schedule.recentTicks?.filter(({ isRemoved }) => !isRemoved)} /></td>
    <td><code>${schedule.cron}</code> ${schedule.timeZone}
      ${schedule.allowOverlap && html`<br /><small>allows overlapping runs</small>`}
      ${schedule.skipMissed && html`<br /><small>skips missed runs</small>`}</td>
    <td><a href=${routeUrl("pipeline", schedule.pipeline)} title="Run history">
      ${schedule.pipeline}</a></td>
    <td><${IfAuthorized}>
      <${RemoveButton} ...${{ name: schedule.name, setError, refresh }} /><//></td>
  </tr>`;
  return html`<${ScrollBox}><table class="runs">
    <thead><tr><th>Schedule</th><th>Next run</th><th>Recent runs (newest on the right)</th>
      <th>Cron</th><th>Pipeline</th><td></td></tr></thead>
    <tbody>${schedules.map(row)}</tbody></table><//>`;
}

function RecentTicks({ ticks = [] }) {
  const cell = ({ time, run }) => {
    if (!run) {
      const title = `missed run at ${formatDateTime(parseTime(time))}`;
      return html`<span key=${time} class="cell missed" role="img" title=${title}
        aria-label=${title}>!</span>`;
    }
    const { kind, symbol, label } = statusStyle(run.status);
    const title = `${run.runId}: ${label}`;
    return html`<a key=${time} class="cell ${kind}" href=${routeUrl("run", run.runId)}
      title=${title} aria-label=${title}>${symbol}</a>`;
  };
  const missed = ticks.filter(({ run }) => !run).length;
  return html`<span class="recent">${[...ticks].reverse().map(cell)}</span>
    ${missed > 0 && html`<span class="state failed"> ${missed} missed</span>`}`;
}

function RemoveButton({ name, setError, refresh }) {
  const [isConfirming, setConfirming] = useState(false);
  const remove = async () => {
    setConfirming(false);
    await call("ScheduleService/RemoveSchedule", { name }).then(refresh, setError);
  };
  if (!isConfirming) {
    return html`<button class="small" onClick=${() => setConfirming(true)}>Remove</button>`;
  }
  return html`<span role="group" aria-label=${`remove ${name}`}>Remove this schedule?
    <button class="small danger" onClick=${remove}>${`Remove ${name}`}</button>
    <button class="small" onClick=${() => setConfirming(false)}>Keep</button></span>`;
}
