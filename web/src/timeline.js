// The timeline of a run: a row for each step, with the times at which it waited and ran.

import { useEffect, useRef, useState } from "preact/hooks";
import { call, sleep, stream, untilVisible } from "ui/api";
import { Status, html } from "ui/components";
import {
  ancestorsOf, displayRow, formatCounts, formatDuration, formatExit, incarnationOf, isLive,
  parseDuration, parseTime, plural, routeUrl, statusStyle,
} from "ui/format";

const PAGE_SIZE = 200;
// The first change is shown immediately, and later ones at most this often.
const MIN_REFRESH_MS = 100;
const RETRY_DELAY_MS = 1000;
// A worker starts a step without a change event, so the view polls while any step is ready, with
// exponential backoff up to this interval.
const MAX_POLL_MS = 2000;
const TICKS = 5;

// Keeps the rows of all expanded groups up to date; `expanded` maps each path to its row limit. The
// `selected` step is included even beyond that limit. Increment `refreshCount` to follow a run
// again after a retry.
export function useTimeline(runId, expanded, selected, setError, refreshCount) {
  const [timeline, setTimeline] = useState(null);
  const query = useRef(null);
  const wakeup = useRef(null);
  query.current = { expanded, selected };
  const incarnation = incarnationOf(timeline?.run);
  const isIdle = Boolean(timeline) && !isLive(timeline.run);
  useEffect(() => {
    const controller = new AbortController();
    wakeup.current = new Wakeup();
    // Status changes since the last reload started, by path.
    let changes = new Map();
    const reload = async () => {
      changes = new Map();
      const response = await loadTimeline(runId, query.current, controller.signal);
      setTimeline(withChanges(response, changes));
      return response;
    };
    const onChange = (change) => {
      const { path, status } = change.step ?? {};
      if (path) {
        changes.set(path, status);
        setTimeline((previous) => previous && withChanges(previous, new Map([[path, status]])));
      }
      wakeup.current.notify();
    };
    follow(runId, wakeup.current, reload, onChange, setError, controller.signal).catch(() => {});
    return () => controller.abort();
  }, [runId, refreshCount, incarnation]);
  useEffect(() => wakeup.current.notify(), [expanded, selected, runId, refreshCount, incarnation]);
  useEffect(() => {
    const controller = new AbortController();
    const notify = () => wakeup.current.notify();
    if (isIdle) pollIncarnation(runId, incarnation, notify, controller.signal).catch(() => {});
    return () => controller.abort();
  }, [runId, incarnation, isIdle]);
  return timeline?.runId === runId ? timeline : null;
}

// No stream reports that a run was resumed or retried, so poll for it; less often for large runs,
// which are slow to load.
async function pollIncarnation(runId, incarnation, notify, signal) {
  let elapsed = 0;
  while (!signal.aborted) {
    await sleep(MAX_POLL_MS + 10 * Math.min(elapsed, RETRY_DELAY_MS), signal);
    await untilVisible(signal);
    const startedAt = performance.now();
    const { summary } = await call("RunService/GetProgress", { runId }, signal).catch(() => ({}));
    if (summary && incarnationOf(summary) !== incarnation) notify();
    elapsed = performance.now() - startedAt;
  }
}

// Applies status changes immediately. Their times arrive with the next reload.
function withChanges(timeline, changes) {
  const change = (row) => ({ ...row, status: changes.get(row.path) });
  const groups = [...timeline.groups].map(([path, group]) => {
    const hasChanged = group.rows.some((row) => changes.has(row.path));
    const rows = group.rows.map((row) => (changes.has(row.path) ? change(row) : row));
    return [path, hasChanged ? { ...group, rows } : group];
  });
  return { ...timeline, groups: new Map(groups) };
}

class Wakeup {
  notify() {
    this.isNotified = true;
    this.wake?.();
  }

  // Waits for a notification or the timeout, and returns whether there was a notification.
  async wait(milliseconds) {
    let timer;
    if (!this.isNotified) {
      await new Promise((resolve) => {
        this.wake = resolve;
        if (milliseconds) timer = setTimeout(resolve, milliseconds);
      });
    }
    clearTimeout(timer);
    const { isNotified } = this;
    this.isNotified = false;
    return isNotified;
  }
}

async function loadTimeline(runId, { expanded, selected }, signal) {
  const load = async (path, page) => {
    const request = { runId, path, ...page };
    const response = await call("DiagramService/GetTimeline", request, signal);
    return { rows: response.rows ?? [], total: response.totalSize ?? 0, run: response.summary };
  };
  const loadGroup = async ([path, pageSize]) => {
    const group = await load(path, { pageSize });
    const child = childTowards(selected, path);
    if (child && group.rows.length < group.total && !group.rows.some((row) => row.path === child)) {
      // The index of a map item is its offset.
      const index = Number(/\[(\d+)\]$/.exec(child)?.[1]);
      const found = await (Number.isNaN(index) ? load(child, {})
        : load(path, { offset: index, pageSize: 1 }));
      group.pinned = found.rows.filter((row) => row.path === child);
    }
    return [path, group];
  };
  const loaded = new Map(await Promise.all([...expanded].map(loadGroup)));
  return { runId, run: loaded.get("").run, groups: loaded };
}

// The child of `parent` that is or contains the step at `path`; empty if there is none.
function childTowards(path, parent) {
  const chain = [...ancestorsOf(path), path];
  return chain.find((_, index) => chain[index - 1] === parent) ?? "";
}

// Reloads after each change. A broken stream loses nothing, since the next reload covers the gap.
async function follow(runId, wakeup, reload, onChange, setError, signal) {
  let isWatching = false;
  const watch = async () => {
    let hasEnded = false;
    const onMessage = (change) => {
      hasEnded = Boolean(change.ended);
      onChange(change);
    };
    while (!hasEnded) {
      await untilVisible(signal);
      try {
        await stream("RunService/WatchRun", { runId, allChanges: true }, onMessage, signal);
      } catch (error) {
        if (signal.aborted) return;
      }
      wakeup.notify();
      await sleep(RETRY_DELAY_MS, signal);
    }
  };
  let [pollInterval, lastElapsed] = [0, Infinity];
  for (;;) {
    const isNotified = await wakeup.wait(pollInterval);
    if (signal.aborted) return;
    const startedAt = performance.now();
    let response;
    try {
      response = await reload();
      setError(null);
    } catch (error) {
      if (signal.aborted) return;
      setError(error);
      await sleep(RETRY_DELAY_MS, signal);
      wakeup.notify();
      continue;
    }
    if (!isWatching) watch().catch(() => {});
    isWatching = true;
    const next = isNotified ? MIN_REFRESH_MS : Math.min(2 * pollInterval, MAX_POLL_MS);
    pollInterval = hasReadyStep(response) ? next : 0;
    // Reload large runs less often. Ignore a single slow response, which a failover may have
    // caused.
    const elapsed = performance.now() - startedAt;
    await sleep(Math.max(MIN_REFRESH_MS, 3 * Math.min(elapsed, lastElapsed)), signal);
    lastElapsed = elapsed;
  }
}

function hasReadyStep({ run, groups }) {
  const isReady = (row) => row.status === "NODE_STATUS_READY";
  return isLive(run) && [...groups.values()].some(({ rows }) => rows.some(isReady));
}

export function Timeline({ timeline, selected, expanded, setExpanded }) {
  const now = useNow(isLive(timeline.run));
  const start = parseTime(timeline.run.submitTime);
  const since = timeline.run.generation ? start : -Infinity;
  const end = parseTime(timeline.run.endTime) ?? now;
  const scale = { start, since, length: Math.max(1, end - start), now };
  const toggle = (path) => {
    const next = new Map(expanded);
    if (!next.delete(path)) next.set(path, PAGE_SIZE);
    setExpanded(next);
  };
  const showMore = (path) =>
    setExpanded(new Map(expanded).set(path, expanded.get(path) + PAGE_SIZE));
  const rows = [];
  const addGroup = (path, depth) => {
    const group = timeline.groups.get(path);
    if (!group) return;
    addRows(group.rows, depth);
    const { pinned = [] } = group;
    const remaining = group.total - group.rows.length;
    if (remaining > 0) {
      rows.push(html`<li key="${path} more" class="more">
        <button onClick=${() => showMore(path)}>
          Show ${plural(remaining, "more row")}</button></li>`);
    }
    addRows(pinned, depth);
  };
  const addRows = (siblings, depth) => {
    for (const row of siblings) {
      const isOpen = expanded.has(row.path);
      const isSelected = row.path === selected;
      rows.push(html`<${Row} key=${row.path} runId=${timeline.runId}
        row=${displayRow(timeline.run, row)}
        ...${{ depth, scale, isOpen, isSelected, toggle }} />`);
      if (isOpen) addGroup(row.path, depth + 1);
    }
  };
  addGroup("", 0);
  return html`
    <div class="timeline" onKeyDown=${moveFocus}>
      <${Axis} length=${scale.length} />
      <ol>${rows}</ol>
      <p class="muted">Bars show attempts. Thin grey lines show time spent waiting to start.
        ${timeline.run.generation
          ? " An outlined box on the left marks attempts from before the retry." : ""}
      </p>
    </div>`;
}

// The current time, which advances while `isTicking`.
export function useNow(isTicking) {
  const [now, setNow] = useState(Date.now());
  useEffect(() => {
    if (!isTicking) return undefined;
    const timer = setInterval(() => setNow(Date.now()), 250);
    return () => clearInterval(timer);
  }, [isTicking]);
  return now;
}

// The arrow keys move the focus between rows.
function moveFocus(event) {
  const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
  if (!step || event.target.tagName !== "A") return;
  const links = [...event.currentTarget.querySelectorAll("li > .name a")];
  links[links.indexOf(event.target) + step]?.focus();
  event.preventDefault();
}

function Axis({ length }) {
  const ticks = Array.from({ length: TICKS }, (_, index) => index / TICKS);
  return html`<div class="axis" aria-hidden="true"><span></span><span></span>
    <div>${ticks.map((tick) => html`
      <span style=${{ left: `${tick * 100}%` }}>${formatDuration(tick * length)}</span>`)}</div>
  </div>`;
}

function Row({ runId, row, depth, scale, isOpen, isSelected, toggle }) {
  const isComposite = row.frameCount > 0 || formatCounts(row.counts) !== "";
  const name = row.path.split(".").pop();
  const line = useRef(null);
  useEffect(() => isSelected && line.current.scrollIntoView({ block: "nearest" }), [isSelected]);
  const elapsed = row.startTime && (parseTime(row.endTime) ?? scale.now) - parseTime(row.startTime);
  return html`
    <li class=${isSelected ? "selected" : ""} ref=${line}>
      <div class="name" style=${{ paddingLeft: `${depth * 1.2}rem` }}>
        ${isComposite
          ? html`<button class="toggle" aria-expanded=${isOpen} aria-label="steps of ${row.path}"
              onClick=${() => toggle(row.path)}>${isOpen ? "▾" : "▸"}</button>`
          : html`<span class="toggle"></span>`}
        <a href=${routeUrl("run", runId, row.path)} aria-current=${isSelected ? "true" : null}>
          ${row.label ? `${name}: ${row.label}` : name}</a>
        ${isComposite && row.cachedCount > 0 &&
          html`<span class="muted">\u00a0${row.cachedCount} cached</span>`}
      </div>
      <div class="status-cell">
        <${Status} status=${row.cachedCount && !isComposite ? "CACHED" : row.status} />
        <span class="number">${elapsed === undefined ? "" : formatDuration(elapsed)}</span></div>
      <div class="lane">${bars(row, scale).map((bar) => html`<${Bar} ...${bar} scale=${scale} />`)}
      </div>
    </li>`;
}

// A marker for attempts before a retry, then a bar for each wait and each attempt.
function bars(row, { start, since, now }) {
  const result = [];
  const earlier = [];
  let lastEnd = parseTime(row.readyTime);
  const add = (kind, from, to, title) => {
    if (lastEnd !== undefined && from > lastEnd) {
      const waited = `waited ${formatDuration(from - lastEnd)}`;
      result.push({ kind: "ready", from: lastEnd, to: from, title: waited });
    }
    result.push({ kind, from, to, title: `${title} ${formatDuration(to - from)}` });
    lastEnd = to;
  };
  for (const attempt of row.attempts ?? []) {
    const { kind, label } = statusStyle(attempt.status);
    const from = parseTime(attempt.startTime);
    const title = `attempt ${attempt.number}: ${label} ${formatExit(attempt)}`.trim();
    if (from < since) {
      earlier.push(`${title} ${formatDuration(parseDuration(attempt.duration))}`);
      continue;
    }
    const to = kind === "running" ? now : from + parseDuration(attempt.duration);
    add(kind, from, to, title);
  }
  if (earlier.length) {
    const title = `before the run was retried: ${earlier.join(", ")}`;
    result.unshift({ kind: "earlier", from: start, to: start, title });
  }
  if (!row.attempts?.length && row.startTime) {
    const { kind, label } = statusStyle(row.status);
    add(`${kind} composite`, parseTime(row.startTime), parseTime(row.endTime) ?? now, label);
  }
  // Among waiting steps, only those that await approval have a ready time.
  const isWaiting = ["NODE_STATUS_READY", "NODE_STATUS_WAITING"].includes(row.status);
  if (isWaiting && lastEnd !== undefined) {
    const title = `waiting for ${formatDuration(now - lastEnd)}`;
    result.push({ kind: "ready", from: lastEnd, to: now, title });
  }
  return result;
}

function Bar({ kind, from, to, title, scale }) {
  const percent = (length) => `${(100 * length) / scale.length}%`;
  const style = { left: percent(from - scale.start), width: percent(to - from) };
  return html`<span class="bar ${kind}" style=${style} title=${title}></span>`;
}
