// What steps write, as it comes, with a search.

import { useEffect, useRef, useState } from "preact/hooks";
import { AWAY, HIDDEN, bytesOf, pause, shown, stream } from "page/api";
import { Told, html } from "page/parts";
import { isLive, lifeOf, plural } from "page/words";

// Lines that the page draws at once: the newest that match the search.
const DRAWN = 2000;
// Lines that the page keeps, and searches; `dagmar logs` has all of them.
const KEPT = 1000000;
// Escape sequences of terminals: colours and cursor movements.
const ESCAPES = /\x1b(\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b]*(\x07|\x1b\\)|[@-Z\\-_])/g;

const NOTHING = { count: 0, found: 0, earlier: 0, lost: 0 };

export function Logs({ runId, path, attempt, run }) {
  const latest = useRef(null);
  latest.current = run;
  const box = useRef(null);
  const screen = useRef(null);
  const [search, setSearch] = useState("");
  const [counts, setCounts] = useState(NOTHING);
  const [problem, setProblem] = useState(null);
  useEffect(() => {
    const stop = new AbortController();
    const request = { runId, path, attempt: attempt ?? 0, follow: true };
    screen.current = new Screen(box.current, path, search, setCounts);
    const begin = () => {
      setProblem(null);
      return new Output(screen.current);
    };
    const read = async () => {
      let output = begin();
      for (;;) {
        try {
          await stream("RunService/ReadLogs", request, (piece) => {
            output ??= begin();
            output.take(piece);
          }, stop.signal);
          (output ?? begin()).finish();
          // A run can lose its process and get another before the page has seen that.
          await pause(1000, stop.signal);
          if (!isLive(latest.current)) return;
        } catch (error) {
          if (stop.signal.aborted) return;
          if (error.code !== HIDDEN) setProblem(error);
          if (![AWAY, HIDDEN].includes(error.code)) return;
        }
        await shown(stop.signal);
        // The old lines stay until the server sends them again.
        output = null;
        await pause(1000, stop.signal);
      }
    };
    read().catch((error) => stop.signal.aborted || setProblem(error));
    return () => stop.abort();
  }, [runId, path, attempt, lifeOf(run)]);
  useEffect(() => screen.current.find(search), [search]);
  const { count, found, earlier, lost } = counts;
  return html`
    <div class="logs">
      <div class="bar-of-tools">
        <h3>Output</h3>
        <input type="search" placeholder="search" aria-label="search in the output"
          value=${search} onInput=${(event) => setSearch(event.target.value)} />
        <span class="quiet" role="status">
          ${search && `${found} of ${plural(count, "line")}`}</span>
      </div>
      ${problem && html`<${Told} problem=${problem} />`}
      ${count === 0 && !problem && html`<p class="quiet">nothing written</p>`}
      ${lost > 0 && html`<p class="quiet">The first ${plural(lost, "line")} are too many for this
        page: <code>dagmar logs ${runId}${path && `/${path}`}</code></p>`}
      ${earlier > 0 && html`<button class="small" onClick=${() => screen.current.more()}>
        ${plural(earlier, "earlier line")}</button>`}
      <pre ref=${box} tabindex="0" aria-label="output" hidden=${found === 0}></pre>
    </div>`;
}

const isAtEnd = (box) => box.scrollHeight - box.scrollTop - box.clientHeight < 30;

// A progress bar writes its line again after each carriage return.
const lastState = (line) => line.slice(line.trimEnd().lastIndexOf("\r") + 1);

// The pieces of a stream as lines.
class Output {
  constructor(screen) {
    this.screen = screen;
    this.open = new Map();
    screen.begin();
  }

  take({ path = "", isStderr = false, data = "", omitted = 0, end }) {
    const key = `${path} ${isStderr}`;
    const one = this.open.get(key) ?? { path, isStderr, rest: "", decoder: new TextDecoder() };
    this.open.set(key, one);
    if (omitted) this.screen.add({ ...one, text: `… ${omitted} bytes left out …` });
    const lines = (one.rest + one.decoder.decode(bytesOf(data), { stream: true })).split("\n");
    one.rest = lastState(lines.pop());
    for (const text of lines) this.screen.add({ path, isStderr, text });
    this.screen.hold([...this.open.values()].filter(({ rest }) => rest));
    if (end) this.finish();
  }

  finish() {
    for (const { path, isStderr, rest } of this.open.values()) {
      if (rest) this.screen.add({ path, isStderr, text: rest });
    }
    this.open.clear();
    this.screen.hold([]);
  }
}

// The lines of an output, of which the box shows the newest that match the search. New ones are
// drawn together for each picture of the browser.
class Screen {
  constructor(box, asked, search, tell) {
    Object.assign(this, { box, asked, tell, search: search.toLowerCase(), most: DRAWN });
    this.place = null;
    this.begin();
  }

  // Forgets all lines: the server sends them again. A reader who was not at the end stays there.
  begin() {
    if (this.lines?.length && !isAtEnd(this.box)) this.place = this.box.scrollTop;
    this.lines = [];
    this.held = [];
    this.lost = 0;
    this.again();
  }

  lineOf({ path, isStderr, text }) {
    const from = path === this.asked ? "" : `${path} `;
    const plain = lastState(text).replaceAll("\r", "").replace(ESCAPES, "") || " ";
    return { from, isStderr, text: plain };
  }

  // Shows the lines that have no end yet below all others, in place of those that were held before.
  hold(open) {
    this.held = open.map((one) => this.lineOf({ ...one, text: one.rest }));
    this.drawSoon();
  }

  add(line) {
    this.lines.push(this.lineOf(line));
    if (this.lines.length > 1.1 * KEPT) {
      this.lost += this.lines.splice(0, this.lines.length - KEPT).length;
      this.again();
    }
    this.drawSoon();
  }

  find(search) {
    this.search = search.toLowerCase();
    this.most = DRAWN;
    this.again();
  }

  more() {
    this.most *= 4;
    this.again();
  }

  // Chooses and draws all lines anew.
  again() {
    Object.assign(this, { found: [], looked: 0, drawn: 0, isNew: true });
    this.drawSoon();
  }

  drawSoon() {
    if (!this.isDue) requestAnimationFrame(() => this.draw());
    this.isDue = true;
  }

  draw() {
    this.isDue = false;
    const { box, lines, search, found } = this;
    const follows = this.place === null && isAtEnd(box);
    const matches = (line) => !search || (line.from + line.text).toLowerCase().includes(search);
    this.drawnHeld?.forEach((element) => element.remove());
    for (; this.looked < lines.length; this.looked++) {
      const line = lines[this.looked];
      if (matches(line)) found.push(line);
    }
    const first = Math.max(0, found.length - this.most);
    const elements = found.slice(Math.max(first, this.drawn)).map(elementOf);
    if (this.isNew) box.replaceChildren(...elements);
    else box.append(...elements);
    while (box.childElementCount > this.most) box.firstElementChild.remove();
    Object.assign(this, { drawn: found.length, isNew: false });
    this.drawnHeld = this.held.filter(matches).map(elementOf);
    box.append(...this.drawnHeld);
    const count = lines.length + this.held.length + this.lost;
    const all = found.length + this.drawnHeld.length;
    this.tell({ count, found: all, earlier: first, lost: this.lost });
    if (follows) requestAnimationFrame(() => (box.scrollTop = box.scrollHeight));
    if (this.place !== null && box.scrollHeight > this.place + box.clientHeight) {
      box.scrollTop = this.place;
      this.place = null;
    }
  }
}

function elementOf({ from, isStderr, text }) {
  const line = document.createElement("div");
  if (isStderr) line.className = "stderr";
  if (from) {
    const step = document.createElement("b");
    step.textContent = from;
    line.append(step);
  }
  line.append(text);
  return line;
}
