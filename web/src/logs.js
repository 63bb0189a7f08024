// The live output of steps, with search.

import { useEffect, useRef, useState } from "preact/hooks";
import { HIDDEN, UNAVAILABLE, decodeBase64, sleep, stream, untilVisible } from "ui/api";
import { ErrorAlert, html } from "ui/components";
import { incarnationOf, isLive, plural } from "ui/format";

// Only the newest lines that match the search are rendered.
const MAX_RENDERED_LINES = 2000;
// Lines that are retained for searching; `dagmar logs` has all of them.
const MAX_BUFFERED_LINES = 1000000;
// ANSI escape sequences: colors and cursor movements.
const ESCAPES = /\x1b(\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b]*(\x07|\x1b\\)|[@-Z\\-_])/g;

const NO_COUNTS = { count: 0, matching: 0, earlier: 0, dropped: 0 };

export function Logs({ runId, path, attempt, run }) {
  const latestRun = useRef(null);
  latestRun.current = run;
  const box = useRef(null);
  const view = useRef(null);
  const [search, setSearch] = useState("");
  const [counts, setCounts] = useState(NO_COUNTS);
  const [error, setError] = useState(null);
  useEffect(() => {
    const controller = new AbortController();
    const request = { runId, path, attempt: attempt ?? 0, follow: true };
    view.current = new LogView(box.current, path, search, setCounts);
    const reset = () => {
      setError(null);
      return new LineSplitter(view.current);
    };
    const read = async () => {
      let splitter = reset();
      for (;;) {
        try {
          await stream("RunService/ReadLogs", request, (chunk) => {
            splitter ??= reset();
            splitter.push(chunk);
          }, controller.signal);
          (splitter ?? reset()).finish();
          // A run can be interrupted and resumed before the view notices.
          await sleep(1000, controller.signal);
          if (!isLive(latestRun.current)) return;
        } catch (error) {
          if (controller.signal.aborted) return;
          if (error.code !== HIDDEN) setError(error);
          if (![UNAVAILABLE, HIDDEN].includes(error.code)) return;
        }
        await untilVisible(controller.signal);
        // Keep the old lines until the server resends them.
        splitter = null;
        await sleep(1000, controller.signal);
      }
    };
    read().catch((error) => controller.signal.aborted || setError(error));
    return () => controller.abort();
  }, [runId, path, attempt, incarnationOf(run)]);
  useEffect(() => view.current.setSearch(search), [search]);
  const { count, matching, earlier, dropped } = counts;
  return html`
    <div class="logs">
      <div class="toolbar">
        <h3>Logs</h3>
        <input type="search" placeholder="Search" aria-label="search logs"
          value=${search} onInput=${(event) => setSearch(event.target.value)} />
        <span class="muted" role="status">
          ${search && `${matching} of ${plural(count, "line")}`}</span>
      </div>
      ${error && html`<${ErrorAlert} error=${error} />`}
      ${count === 0 && !error && html`<p class="muted">No log output.</p>`}
      ${dropped > 0 && html`<p class="muted">
        The first ${plural(dropped, "line")} are not shown. For the full log,
        run <code>dagmar logs ${path ? `'${runId}/${path}'` : runId}</code></p>`}
      ${earlier > 0 && html`<button class="small" onClick=${() => view.current.showMore()}>
        Show ${plural(earlier, "earlier line")}</button>`}
      <pre ref=${box} tabindex="0" aria-label="log output" hidden=${matching === 0}></pre>
    </div>`;
}

const isScrolledToEnd = (box) => box.scrollHeight - box.scrollTop - box.clientHeight < 30;

// Progress bars overwrite their line after each carriage return.
const afterLastReturn = (line) => line.slice(line.trimEnd().lastIndexOf("\r") + 1);

// Splits the chunks of a stream into lines.
class LineSplitter {
  constructor(view) {
    this.view = view;
    this.buffers = new Map();
    view.reset();
  }

  push({ path = "", isStderr = false, data = "", omittedBytes = 0, end }) {
    const key = `${path} ${isStderr}`;
    const buffer = this.buffers.get(key)
      ?? { path, isStderr, partial: "", decoder: new TextDecoder() };
    this.buffers.set(key, buffer);
    if (omittedBytes) this.view.add({ ...buffer, text: `… ${omittedBytes} bytes omitted …` });
    const decoded = buffer.decoder.decode(decodeBase64(data), { stream: true });
    const lines = (buffer.partial + decoded).split("\n");
    buffer.partial = afterLastReturn(lines.pop());
    for (const text of lines) this.view.add({ path, isStderr, text });
    this.view.setPartialLines([...this.buffers.values()].filter(({ partial }) => partial));
    if (end) this.finish();
  }

  finish() {
    for (const { path, isStderr, partial } of this.buffers.values()) {
      if (partial) this.view.add({ path, isStderr, text: partial });
    }
    this.buffers.clear();
    this.view.setPartialLines([]);
  }
}

// Buffers lines, and renders the newest that match the search, at most once per animation frame.
class LogView {
  constructor(box, path, search, onCounts) {
    Object.assign(this, { box, path, onCounts, search: search.toLowerCase() });
    this.limit = MAX_RENDERED_LINES;
    this.savedScrollTop = null;
    this.reset();
  }

  // Clears all lines before the server resends them. Preserves the scroll position unless it is at
  // the end.
  reset() {
    if (this.lines?.length && !isScrolledToEnd(this.box)) this.savedScrollTop = this.box.scrollTop;
    this.lines = [];
    this.partialLines = [];
    this.dropped = 0;
    this.invalidate();
  }

  toLine({ path, isStderr, text }) {
    const prefix = path === this.path ? "" : `${path} `;
    const plain = afterLastReturn(text).replaceAll("\r", "").replace(ESCAPES, "") || " ";
    return { prefix, isStderr, text: plain };
  }

  // Replaces the unterminated lines, which are shown below all others.
  setPartialLines(buffers) {
    this.partialLines = buffers.map((buffer) => this.toLine({ ...buffer, text: buffer.partial }));
    this.scheduleRender();
  }

  add(line) {
    this.lines.push(this.toLine(line));
    if (this.lines.length > 1.1 * MAX_BUFFERED_LINES) {
      this.dropped += this.lines.splice(0, this.lines.length - MAX_BUFFERED_LINES).length;
      this.invalidate();
    }
    this.scheduleRender();
  }

  setSearch(search) {
    this.search = search.toLowerCase();
    this.limit = MAX_RENDERED_LINES;
    this.invalidate();
  }

  showMore() {
    this.limit *= 4;
    this.invalidate();
  }

  // Filters and renders all lines again.
  invalidate() {
    Object.assign(this, { matching: [], scanned: 0, rendered: 0, isStale: true });
    this.scheduleRender();
  }

  scheduleRender() {
    if (!this.isScheduled) requestAnimationFrame(() => this.render());
    this.isScheduled = true;
  }

  render() {
    this.isScheduled = false;
    const { box, lines, search, matching } = this;
    const isFollowing = this.savedScrollTop === null && isScrolledToEnd(box);
    const matches = (line) => !search || (line.prefix + line.text).toLowerCase().includes(search);
    this.partialElements?.forEach((element) => element.remove());
    for (; this.scanned < lines.length; this.scanned++) {
      const line = lines[this.scanned];
      if (matches(line)) matching.push(line);
    }
    const first = Math.max(0, matching.length - this.limit);
    const elements = matching.slice(Math.max(first, this.rendered)).map(lineElement);
    if (this.isStale) box.replaceChildren(...elements);
    else box.append(...elements);
    while (box.childElementCount > this.limit) box.firstElementChild.remove();
    Object.assign(this, { rendered: matching.length, isStale: false });
    this.partialElements = this.partialLines.filter(matches).map(lineElement);
    box.append(...this.partialElements);
    const count = lines.length + this.partialLines.length + this.dropped;
    const matchCount = matching.length + this.partialElements.length;
    this.onCounts({ count, matching: matchCount, earlier: first, dropped: this.dropped });
    if (isFollowing) requestAnimationFrame(() => (box.scrollTop = box.scrollHeight));
    if (this.savedScrollTop !== null && box.scrollHeight > this.savedScrollTop + box.clientHeight) {
      box.scrollTop = this.savedScrollTop;
      this.savedScrollTop = null;
    }
  }
}

function lineElement({ prefix, isStderr, text }) {
  const line = document.createElement("div");
  if (isStderr) line.className = "stderr";
  if (prefix) {
    const step = document.createElement("b");
    step.textContent = prefix;
    line.append(step);
  }
  line.append(text);
  return line;
}
