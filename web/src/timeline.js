// The timeline of a run: a row for each step, with the times at which it waited and ran.

import { useEffect, useRef, useState } from "preact/hooks";
import { call, pause, shown, stream } from "page/api";
import { State, html } from "page/parts";
import {
  at, countsOf, exitOf, isLive, lifeOf, link, plural, rowIn, span, stateOf, took,
} from "page/words";

const ROWS = 200;
// A change is shown at once, and then no more often than this.
const REFRESHED_AFTER = 100;
const TRIED_AGAIN_AFTER = 1000;
// Workers begin steps without a change of the run. While a step could begin, the page looks again:
// soon after a change, then less and less often.
const LOOKED_AGAIN_WITHIN = 2000;
const TICKS = 5;

// Keeps the rows of all open parts up to date; `parts` maps each path to the number of its rows.
// The row of the `selected` step is among them, however many stand before it. A run that is retried
// is followed again with another `round`.
export function useTimeline(runId, parts, selected, tell, round) {
  const [shown, setShown] = useState(null);
  const wanted = useRef(null);
  const bell = useRef(null);
  wanted.current = { parts, selected };
  const life = lifeOf(shown?.run);
  const rests = Boolean(shown) && !isLive(shown.run);
  useEffect(() => {
    const stop = new AbortController();
    bell.current = new Bell();
    // The steps that have changed since the last reading began, by path.
    let changes = new Map();
    const read = async () => {
      changes = new Map();
      const answer = await readAll(runId, wanted.current, stop.signal);
      setShown(withChanges(answer, changes));
      return answer;
    };
    const take = (change) => {
      const { path, status } = change.step ?? {};
      if (path) {
        changes.set(path, status);
        setShown((before) => before && withChanges(before, new Map([[path, status]])));
      }
      bell.current.ring();
    };
    keep(runId, bell.current, read, take, tell, stop.signal).catch(() => {});
    return () => stop.abort();
  }, [runId, round, life]);
  useEffect(() => bell.current.ring(), [parts, selected, runId, round, life]);
  useEffect(() => {
    const stop = new AbortController();
    if (rests) awaitLife(runId, life, () => bell.current.ring(), stop.signal).catch(() => {});
    return () => stop.abort();
  }, [runId, life, rests]);
  return shown?.runId === runId ? shown : null;
}

// No stream tells that somebody resumes or retries a run, so the page asks; less often about
// large runs, which take long to read.
async function awaitLife(runId, life, ring, signal) {
  let took = 0;
  while (!signal.aborted) {
    await pause(LOOKED_AGAIN_WITHIN + 10 * Math.min(took, TRIED_AGAIN_AFTER), signal);
    await shown(signal);
    const began = performance.now();
    const { summary } = await call("RunService/GetProgress", { runId }, signal).catch(() => ({}));
    if (summary && lifeOf(summary) !== life) ring();
    took = performance.now() - began;
  }
}

// Shows what a step does now; its times come with the next reading, which takes longer.
function withChanges(shown, changes) {
  const change = (row) => ({ ...row, status: changes.get(row.path) });
  const parts = [...shown.parts].map(([path, part]) => {
    const hasChanged = part.rows.some((row) => changes.has(row.path));
    const rows = part.rows.map((row) => (changes.has(row.path) ? change(row) : row));
    return [path, hasChanged ? { ...part, rows } : part];
  });
  return { ...shown, parts: new Map(parts) };
}

class Bell {
  ring() {
    this.isRung = true;
    this.wake?.();
  }

  // Waits for a ring, or no longer than this; true if there was one.
  async heard(milliseconds) {
    let timer;
    if (!this.isRung) {
      await new Promise((resolve) => {
        this.wake = resolve;
        if (milliseconds) timer = setTimeout(resolve, milliseconds);
      });
    }
    clearTimeout(timer);
    const { isRung } = this;
    this.isRung = false;
    return isRung;
  }
}

async function readAll(runId, { parts, selected }, signal) {
  const ask = async (path, page) => {
    const request = { runId, path, ...page };
    const answer = await call("PictureService/GetTimeline", request, signal);
    return { rows: answer.rows ?? [], total: answer.total ?? 0, run: answer.summary };
  };
  const one = async ([path, pageSize]) => {
    const part = await ask(path, { pageSize });
    const inside = childTowards(selected, path);
    if (inside && part.rows.length < part.total && !part.rows.some((row) => row.path === inside)) {
      // The name of an item is its place in the map.
      const place = Number(inside.split(".").pop());
      const found = await (Number.isNaN(place) ? ask(inside, {})
        : ask(path, { offset: place, pageSize: 1 }));
      part.far = found.rows.filter((row) => row.path === inside);
    }
    return [path, part];
  };
  const all = new Map(await Promise.all([...parts].map(one)));
  return { runId, run: all.get("").run, parts: all };
}

// The path directly inside of a part that is or leads to a step; none if the step is elsewhere.
function childTowards(path, part) {
  const start = part && `${part}.`;
  return path.startsWith(start) ? start + path.slice(start.length).split(".")[0] : "";
}

// Reads everything again after each change. A stream that broke costs nothing: the next reading
// has what it missed.
async function keep(runId, bell, read, take, tell, signal) {
  let isWatched = false;
  const watch = async () => {
    let hasEnded = false;
    const note = (change) => {
      hasEnded = Boolean(change.ended);
      take(change);
    };
    while (!hasEnded) {
      await shown(signal);
      try {
        await stream("RunService/WatchRun", { runId, everything: true }, note, signal);
      } catch (problem) {
        if (signal.aborted) return;
      }
      bell.ring();
      await pause(TRIED_AGAIN_AFTER, signal);
    }
  };
  let [patience, last] = [0, Infinity];
  for (;;) {
    const isRung = await bell.heard(patience);
    if (signal.aborted) return;
    const began = performance.now();
    let answer;
    try {
      answer = await read();
      tell(null);
    } catch (problem) {
      if (signal.aborted) return;
      tell(problem);
      await pause(TRIED_AGAIN_AFTER, signal);
      bell.ring();
      continue;
    }
    if (!isWatched) watch().catch(() => {});
    isWatched = true;
    const next = isRung ? REFRESHED_AFTER : Math.min(2 * patience, LOOKED_AGAIN_WITHIN);
    patience = couldBegin(answer) ? next : 0;
    // Large runs take longer to read, and are read less often. One slow answer says nothing: a
    // coordinator may have taken over meanwhile.
    const took = performance.now() - began;
    await pause(Math.max(REFRESHED_AFTER, 3 * Math.min(took, last)), signal);
    last = took;
  }
}

function couldBegin({ run, parts }) {
  const isReady = (row) => row.status === "NODE_STATUS_READY";
  return isLive(run) && [...parts.values()].some(({ rows }) => rows.some(isReady));
}

export function Timeline({ shown, selected, parts, setParts }) {
  const now = useNow(isLive(shown.run));
  const start = at(shown.run.submitTime);
  const since = shown.run.generation ? start : -Infinity;
  const scale = { start, since, length: Math.max(1, (at(shown.run.endTime) ?? now) - start), now };
  const toggle = (path) => {
    const next = new Map(parts);
    if (!next.delete(path)) next.set(path, ROWS);
    setParts(next);
  };
  const more = (path) => setParts(new Map(parts).set(path, parts.get(path) + ROWS));
  const rows = [];
  const add = (path, depth) => {
    const part = shown.parts.get(path);
    if (!part) return;
    addRows(part.rows, depth);
    const { far = [] } = part;
    const rest = part.total - part.rows.length;
    if (rest > 0) {
      rows.push(html`<li key="${path} more" class="more">
        <button onClick=${() => more(path)}>${plural(rest, "more row")}</button></li>`);
    }
    addRows(far, depth);
  };
  const addRows = (several, depth) => {
    for (const row of several) {
      const isOpen = parts.has(row.path);
      const isSelected = row.path === selected;
      rows.push(html`<${Row} key=${row.path} runId=${shown.runId}
        row=${rowIn(shown.run, row)} ...${{ depth, scale, isOpen, isSelected, toggle }} />`);
      if (isOpen) add(row.path, depth + 1);
    }
  };
  add("", 0);
  return html`
    <div class="timeline" onKeyDown=${move}>
      <${Axis} length=${scale.length} />
      <ol>${rows}</ol>
      <p class="quiet">A bar is an attempt. A thin grey line: the step could run and waited.
        ${shown.run.generation ? " A frame at the left: attempts before the run was retried." : ""}
      </p>
    </div>`;
}

// The present for bars that still grow.
export function useNow(isMoving) {
  const [now, setNow] = useState(Date.now());
  useEffect(() => {
    if (!isMoving) return undefined;
    const timer = setInterval(() => setNow(Date.now()), 250);
    return () => clearInterval(timer);
  }, [isMoving]);
  return now;
}

// Arrow keys go from row to row, as in a list.
function move(event) {
  const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
  if (!step || event.target.tagName !== "A") return;
  const links = [...event.currentTarget.querySelectorAll("li > .name a")];
  links[links.indexOf(event.target) + step]?.focus();
  event.preventDefault();
}

function Axis({ length }) {
  const ticks = Array.from({ length: TICKS }, (_, place) => place / TICKS);
  return html`<div class="axis" aria-hidden="true"><span></span><span></span>
    <div>${ticks.map((tick) => html`
      <span style=${{ left: `${tick * 100}%` }}>${took(tick * length)}</span>`)}</div>
  </div>`;
}

function Row({ runId, row, depth, scale, isOpen, isSelected, toggle }) {
  const isComposite = row.frames > 0 || countsOf(row.counts) !== "";
  const name = row.path.split(".").pop();
  const line = useRef(null);
  useEffect(() => isSelected && line.current.scrollIntoView({ block: "nearest" }), [isSelected]);
  const long = row.startTime && (at(row.endTime) ?? scale.now) - at(row.startTime);
  return html`
    <li class=${isSelected ? "selected" : ""} ref=${line}>
      <div class="name" style=${{ paddingLeft: `${depth * 1.2}rem` }}>
        ${isComposite
          ? html`<button class="fold" aria-expanded=${isOpen} aria-label="steps of ${row.path}"
              onClick=${() => toggle(row.path)}>${isOpen ? "▾" : "▸"}</button>`
          : html`<span class="fold"></span>`}
        <a href=${link("run", runId, row.path)} aria-current=${isSelected ? "true" : null}>
          ${row.label ? `${name}: ${row.label}` : name}</a>
      </div>
      <div class="stand"><${State} of=${row.status} />
        <span class="number">${long === undefined ? "" : took(long)}</span></div>
      <div class="lane">${bars(row, scale).map((bar) => html`<${Bar} ...${bar} scale=${scale} />`)}
      </div>
    </li>`;
}

// A mark for what ran before a retry, then waiting and each attempt, with the pauses between them.
function bars(row, { start, since, now }) {
  const all = [];
  const before = [];
  let last = at(row.readyTime);
  const add = (kind, from, to, title) => {
    if (last !== undefined && from > last) {
      all.push({ kind: "ready", from: last, to: from, title: `waited ${took(from - last)}` });
    }
    all.push({ kind, from, to, title: `${title} ${took(to - from)}` });
    last = to;
  };
  for (const attempt of row.attempts ?? []) {
    const { kind, word } = stateOf(attempt.status);
    const from = at(attempt.startTime);
    const title = `attempt ${attempt.number}: ${word} ${exitOf(attempt)}`.trim();
    if (from < since) {
      before.push(`${title} ${took(span(attempt.duration))}`);
      continue;
    }
    const to = kind === "running" ? now : from + span(attempt.duration);
    add(kind, from, to, title);
  }
  if (before.length) {
    const title = `before the run was retried: ${before.join(", ")}`;
    all.unshift({ kind: "before", from: start, to: start, title });
  }
  if (!row.attempts?.length && row.startTime) {
    const { kind, word } = stateOf(row.status);
    add(`${kind} whole`, at(row.startTime), at(row.endTime) ?? now, word);
  }
  // Of the waiting steps, those for a person have a time.
  const waits = ["NODE_STATUS_READY", "NODE_STATUS_WAITING"].includes(row.status);
  if (waits && last !== undefined) {
    all.push({ kind: "ready", from: last, to: now, title: `waits for ${took(now - last)}` });
  }
  return all;
}

function Bar({ kind, from, to, title, scale }) {
  const percent = (length) => `${(100 * length) / scale.length}%`;
  const style = { left: percent(from - scale.start), width: percent(to - from) };
  return html`<span class="bar ${kind}" style=${style} title=${title}></span>`;
}
