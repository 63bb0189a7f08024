// The schedules of a cluster: what begins by itself, when, and how it went.

import { useState } from "preact/hooks";
import { call } from "page/api";
import { Rights, Wide, html, useFresh } from "page/parts";
import { at, clock, link, stateOf } from "page/words";

export function Schedules({ tell }) {
  const [round, setRound] = useState(0);
  const ask = (signal) => call("ScheduleService/ListSchedules", {}, signal);
  const shown = useFresh(ask, tell, [round]);
  const again = () => setRound(round + 1);
  return html`<h1>Schedules</h1>${shown && html`<${List} ...${{ shown, tell, again }} />`}`;
}

function List({ shown, tell, again }) {
  if (shown.isMissing) {
    return html`<p>Pipelines of this directory begin by systemd or cron of this machine.
      On a terminal: <code>dagmar schedule ls</code></p>`;
  }
  const { schedules = [] } = shown;
  if (schedules.length === 0) {
    return html`<p class="quiet">Nothing begins by itself yet. On a terminal:
      <code>dagmar schedule add FILE</code></p>`;
  }
  const row = (one) => html`<tr key=${one.name}>
    <th scope="row">${one.name}</th>
    <td>${one.nextTime ? clock(at(one.nextTime)) : "never"}</td>
    <td><${Recent} times=${one.recent?.filter(({ isRemoved }) => !isRemoved)} /></td>
    <td><code>${one.cron}</code> ${one.timeZone}
      ${one.overlaps && html`<br /><small>begins also while the last run goes on</small>`}
      ${one.skipsMissed && html`<br /><small>leaves out missed times</small>`}</td>
    <td><a href=${link("pipeline", one.pipeline)} title="its last runs">${one.pipeline}</a></td>
    <td><${Rights}><${Remove} ...${{ name: one.name, tell, again }} /><//></td>
  </tr>`;
  return html`<${Wide}><table class="runs">
    <thead><tr><th>Schedule</th><th>Next run</th><th>Last runs, the newest on the right</th>
      <th>Times</th><th>Pipeline</th><td></td></tr></thead>
    <tbody>${schedules.map(row)}</tbody></table><//>`;
}

function Recent({ times = [] }) {
  const one = ({ time, run }) => {
    if (!run) {
      const says = `no run began at ${clock(at(time))}`;
      return html`<span key=${time} class="cell missed" role="img" title=${says}
        aria-label=${says}>!</span>`;
    }
    const { kind, symbol, word } = stateOf(run.status);
    const says = `${run.runId}: ${word}`;
    return html`<a key=${time} class="cell ${kind}" href=${link("run", run.runId)} title=${says}
      aria-label=${says}>${symbol}</a>`;
  };
  const missed = times.filter(({ run }) => !run).length;
  return html`<span class="recent">${[...times].reverse().map(one)}</span>
    ${missed > 0 && html`<span class="state failed"> ${missed} missed</span>`}`;
}

function Remove({ name, tell, again }) {
  const [isAsked, setAsked] = useState(false);
  const remove = async () => {
    setAsked(false);
    await call("ScheduleService/RemoveSchedule", { name }).then(again, tell);
  };
  if (!isAsked) {
    return html`<button class="small" onClick=${() => setAsked(true)}>Remove</button>`;
  }
  return html`<span role="group" aria-label=${`remove ${name}`}>No more runs by itself?
    <button class="small danger" onClick=${remove}>${`Remove ${name}`}</button>
    <button class="small" onClick=${() => setAsked(false)}>No</button></span>`;
}
