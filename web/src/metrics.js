// Charts of the metrics of a step, with one curve for each of its items.

import { useEffect, useState } from "preact/hooks";
import { sleep, stream, untilVisible } from "ui/api";
import { html } from "ui/components";
import { isRunning } from "ui/format";

const POLL_INTERVAL_MS = 1000;
const MAX_POINTS = 200;
const MAX_CURVES = 50;
const MAX_CHARTS = 24;
const [WIDTH, HEIGHT, MARGIN] = [400, 100, 4];
// A colorblind-safe palette that works on light and dark backgrounds.
const COLORS = ["#0072b2", "#e69f00", "#009e73", "#cc79a7", "#d55e00", "#56b4e9", "#8a8a8a"];

async function readAttempts(request, signal) {
  const attempts = [];
  await stream("RunService/GetMetrics", request, (page) => {
    attempts.push(...(page.attempts ?? []));
    return attempts.length <= MAX_CURVES;
  }, signal);
  return attempts;
}

// Reads the metrics once, and again every second while the run is in progress.
function useAttempts(run, path, attempt) {
  const [attempts, setAttempts] = useState([]);
  const isPolling = isRunning(run);
  useEffect(() => {
    const controller = new AbortController();
    const { signal } = controller;
    const request = { runId: run.runId, path, attempt, includeSeries: true, maxPoints: MAX_POINTS };
    const poll = async () => {
      do {
        // The view around the charts reports errors, such as a server that is gone.
        await readAttempts(request, signal).then(setAttempts, () => {});
        await sleep(POLL_INTERVAL_MS, signal);
        await untilVisible(signal);
      } while (isPolling && !signal.aborted);
    };
    poll().catch(() => {});
    return () => controller.abort();
  }, [run.runId, run.generation, path, attempt, isPolling]);
  return attempts;
}

export function MetricCharts({ run, path, attempt }) {
  const attempts = useAttempts(run, path, attempt);
  const charts = new Map();
  attempts.slice(0, MAX_CURVES).forEach(({ step, metrics = [] }, row) => {
    for (const { name, points = [] } of metrics) {
      const numbers = points
        .map((point) => [Number(point.step ?? point.index ?? 0), Number(point.valueJson)])
        .filter(([, value]) => Number.isFinite(value));
      if (numbers.length === 0) continue;
      const curve = { step, numbers, color: COLORS[row % COLORS.length] };
      charts.set(name, [...(charts.get(name) ?? []), curve]);
    }
  });
  // The single value of a single step is listed with its outputs.
  const shown = [...charts].filter(([, curves]) => curves.length > 1 || curves[0].numbers.length > 1);
  if (shown.length === 0) return null;
  return html`
    <h3>Metric charts</h3>
    ${shown.slice(0, MAX_CHARTS).map(([name, curves]) =>
      html`<${Chart} key=${name} name=${name} curves=${curves} />`)}
    ${(attempts.length > MAX_CURVES || shown.length > MAX_CHARTS) && html`<p class="muted">
      Some curves are not shown. <code>dagmar metrics</code> has all of them.</p>`}`;
}

const formatNumber = (number) => String(Number(number.toPrecision(6)));

function Chart({ name, curves }) {
  // Items with one value each are plotted side by side.
  const isSingle = curves.every(({ numbers }) => numbers.length === 1);
  const lines = curves.map(({ numbers }, row) => (isSingle ? [[row, numbers[0][1]]] : numbers));
  const range = (axis) => {
    const values = lines.flat().map((point) => point[axis]);
    return [Math.min(...values), Math.max(...values)];
  };
  const [[first, last], [low, high]] = [range(0), range(1)];
  const scale = (value, from, to, size) =>
    MARGIN + (size - 2 * MARGIN) * (from === to ? 0.5 : (value - from) / (to - from));
  const place = ([x, y]) => [scale(x, first, last, WIDTH), scale(y, high, low, HEIGHT)];
  const summary = `from ${formatNumber(low)} to ${formatNumber(high)}` +
    (isSingle ? "" : `, steps ${first} to ${last}`);
  const curve = ({ step, color }, row) => {
    const [x, y] = place(lines[row].at(-1));
    return html`<g key=${step}>
      <title>${step}: ${formatNumber(lines[row].at(-1)[1])}</title>
      <polyline points=${lines[row].map(place).join(" ")} fill="none" stroke=${color} />
      <circle cx=${x} cy=${y} r="2.5" fill=${color} />
    </g>`;
  };
  return html`<figure class="chart">
    <figcaption>${name} <span class="muted">${summary}</span></figcaption>
    <svg viewBox="0 0 ${WIDTH} ${HEIGHT}" role="img" aria-label=${`${name}, ${summary}`}>
      ${curves.map(curve)}
    </svg>
  </figure>`;
}
