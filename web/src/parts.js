// Small parts that several views use.

import { h } from "preact";
import { useEffect, useRef, useState } from "preact/hooks";
import htm from "htm";
import { mayChange, pause, shown, wholeOf } from "page/api";
import { isInterrupted, stateOf, valueOf } from "page/words";

export const html = htm.bind(h);

const REFRESHED_EVERY = 2000;
const NO_SUCH_METHOD = "E0903";

// The answer of `ask`, asked again every two seconds, and at once when one of `when` changes.
// `isMissing` if this server has no such method, as for the runs of a directory.
export function useFresh(ask, tell, when) {
  const [answer, setAnswer] = useState(null);
  useEffect(() => {
    const stop = new AbortController();
    const refresh = async () => {
      let hasFailed = false;
      for (;;) {
        try {
          setAnswer(await ask(stop.signal));
          if (hasFailed) tell(null);
          hasFailed = false;
        } catch (problem) {
          if (stop.signal.aborted) return;
          if (problem.code === NO_SUCH_METHOD) return setAnswer({ isMissing: true });
          tell(problem);
          hasFailed = true;
        }
        await pause(REFRESHED_EVERY, stop.signal);
        await shown(stop.signal);
      }
    };
    refresh().catch(() => {});
    return () => stop.abort();
  }, when);
  return answer;
}

// Buttons for those who may change runs; others would only be refused.
export function Rights({ children }) {
  const [isAllowed, setAllowed] = useState(false);
  useEffect(() => {
    // The server refuses what is not allowed, also if it cannot say so now.
    mayChange().then(setAllowed, () => setAllowed(true));
  }, []);
  return isAllowed ? children : null;
}

export function RunState({ run }) {
  return isInterrupted(run)
    ? html`<${State} of="INTERRUPTED" reason=${`go on: dagmar resume ${run.runId}`} />`
    : html`<${State} of=${run.status} reason=${run.reason} />`;
}

export function State({ of, reason }) {
  const { kind, symbol, word } = stateOf(of);
  return html`<span class="state ${kind}">
    <span aria-hidden="true">${symbol}</span> ${word}
    ${reason && html`<span class="quiet"> ${reason}</span>`}
  </span>`;
}

// A table that scrolls sideways where the window is narrow, also by keys. `isAtEnd` shows its right
// end first.
export function Wide({ isAtEnd, children }) {
  const box = useRef(null);
  useEffect(() => {
    if (isAtEnd) box.current.scrollLeft = box.current.scrollWidth;
  }, []);
  return html`<div class="wide" ref=${box} tabindex="0">${children}</div>`;
}

// A problem with what to do next, as on the terminal. Errors of this page have a message only.
export function Told({ problem }) {
  const { code, message, details = [], help: all = [] } = problem;
  return html`<div class="problem" role="alert">
    <strong>${code}</strong> ${message}
    ${details.map((detail) => html`<div>${detail}</div>`)}
    ${all.map((help) => html`<div>try: <code>${help}</code></div>`)}
  </div>`;
}

// Named values of the API: plain ones below the title, then metrics and files.
export function Values({ title, files = "Files", values = [] }) {
  const all = values.map(valueOf);
  const of = (wanted) => all.filter(({ kind }) => kind === wanted);
  const metrics = of("metric");
  // A function returns a metric as a parameter, too.
  const isMetric = (one) => metrics.some((it) => it.name === one.name && it.text === one.text);
  return html`
    <${List} title=${title} values=${of("parameter").filter((one) => !isMetric(one))} />
    <${List} title="Metrics" values=${metrics} />
    <${List} title=${files} values=${of("file")} />`;
}

function List({ title, values }) {
  if (values.length === 0) return null;
  return html`
    <h3>${title}</h3>
    <dl class="values">
      ${values.map(({ name, text }) => html`
        <div key=${name}><dt>${name}</dt><dd><${Value} json=${text} /></dd></div>`)}
    </dl>`;
}

function Value({ json }) {
  const [text, setText] = useState(json);
  useEffect(() => {
    const stop = new AbortController();
    setText(json);
    // Texts that nobody has any more leave their names behind.
    wholeOf(json, stop.signal).then(setText, () => {});
    return () => stop.abort();
  }, [json]);
  return html`<${Long} text=${text} />`;
}

const SHOWN = 300;

function Long({ text }) {
  const [isWhole, setWhole] = useState(false);
  if (text.length <= SHOWN || isWhole) return html`<code>${text}</code>`;
  return html`<code>${text.slice(0, SHOWN)}…</code>
    <button class="small" onClick=${() => setWhole(true)}>all ${text.length} characters</button>`;
}
