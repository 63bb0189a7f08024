// Components and hooks that several views share.

import { h } from "preact";
import { useEffect, useRef, useState } from "preact/hooks";
import htm from "htm";
import { canModifyRuns, expandLargeValues, sleep, untilVisible } from "ui/api";
import { describeValue, isInterrupted, isQueued, statusStyle } from "ui/format";

export const html = htm.bind(h);

const POLL_INTERVAL_MS = 2000;
const UNIMPLEMENTED = "E0903";

// Calls `load` every two seconds, and immediately when `deps` change. The result has
// `isUnsupported` if the server lacks the method, as it does for local runs.
export function usePolling(load, setError, deps) {
  const [response, setResponse] = useState(null);
  useEffect(() => {
    const controller = new AbortController();
    const poll = async () => {
      let hasFailed = false;
      for (;;) {
        try {
          setResponse(await load(controller.signal));
          if (hasFailed) setError(null);
          hasFailed = false;
        } catch (error) {
          if (controller.signal.aborted) return;
          if (error.code === UNIMPLEMENTED) return setResponse({ isUnsupported: true });
          setError(error);
          hasFailed = true;
        }
        await sleep(POLL_INTERVAL_MS, controller.signal);
        await untilVisible(controller.signal);
      }
    };
    poll().catch(() => {});
    return () => controller.abort();
  }, deps);
  return response;
}

// Renders its children only for users who may modify runs.
export function IfAuthorized({ children }) {
  const [isAllowed, setAllowed] = useState(false);
  useEffect(() => {
    // If the role is unknown, show the controls: the server still enforces permissions.
    canModifyRuns().then(setAllowed, () => setAllowed(true));
  }, []);
  return isAllowed ? children : null;
}

export function RunState({ run }) {
  return isInterrupted(run)
    ? html`<${Status} status="INTERRUPTED" reason=${`to continue: dagmar resume ${run.runId}`} />`
    : html`<${Status} status=${isQueued(run) ? "QUEUED" : run.status} reason=${run.reason} />`;
}

export function Status({ status, reason }) {
  const { kind, symbol, label } = statusStyle(status);
  return html`<span class="state ${kind}">
    <span aria-hidden="true">${symbol}</span> ${label}
    ${reason && html`<span class="muted"> ${reason}</span>`}
  </span>`;
}

// Scrolls horizontally in narrow windows, also by keyboard.
export function ScrollBox({ startAtEnd, children }) {
  const box = useRef(null);
  useEffect(() => {
    if (startAtEnd) box.current.scrollLeft = box.current.scrollWidth;
  }, []);
  return html`<div class="scroll-box" ref=${box} tabindex="0">${children}</div>`;
}

// An error with its help, as in the CLI. Client-side errors have only a message.
export function ErrorAlert({ error }) {
  const { code, message, details = [], help: commands = [] } = error;
  return html`<div class="error" role="alert">
    <strong>${code}</strong> ${message}
    ${details.map((detail) => html`<div>${detail}</div>`)}
    ${commands.map((command) => html`<div>try: <code>${command}</code></div>`)}
  </div>`;
}

// Parameters under `title`, then metrics, and files if there is a `filesTitle`.
export function Values({ title, filesTitle, values = [] }) {
  const described = values.map(describeValue);
  const ofKind = (expected) => described.filter(({ kind }) => kind === expected);
  const metrics = ofKind("metric");
  // A function's metric is also returned as a parameter.
  const isMetric = (value) =>
    metrics.some((metric) => metric.name === value.name && metric.text === value.text);
  const parameters = ofKind("parameter").filter((value) => !isMetric(value));
  return html`
    <${ValueList} title=${title} values=${parameters} />
    <${ValueList} title="Metrics" values=${metrics} />
    ${filesTitle && html`<${ValueList} title=${filesTitle} values=${ofKind("file")} />`}`;
}

function ValueList({ title, values }) {
  if (values.length === 0) return null;
  return html`
    <h3>${title}</h3>
    <dl class="values">
      ${values.map(({ name, text }) => html`
        <div key=${name + text}><dt>${name}</dt><dd><${Value} json=${text} /></dd></div>`)}
    </dl>`;
}

function Value({ json }) {
  const [text, setText] = useState(json);
  useEffect(() => {
    const controller = new AbortController();
    setText(json);
    // If the blobs have been deleted, keep showing the references.
    expandLargeValues(json, controller.signal).then(setText, () => {});
    return () => controller.abort();
  }, [json]);
  return html`<${TruncatedText} text=${text} />`;
}

const MAX_CHARS = 300;

function TruncatedText({ text }) {
  const [isExpanded, setExpanded] = useState(false);
  if (text.length <= MAX_CHARS || isExpanded) return html`<code>${text}</code>`;
  return html`<code>${text.slice(0, MAX_CHARS)}…</code>
    <button class="small" onClick=${() => setExpanded(true)}>
      Show all ${text.length} characters</button>`;
}
