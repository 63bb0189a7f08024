import { useLayoutEffect, useMemo, useRef, useState } from "preact/hooks";
import uPlot from "uplot";
import "uplot/dist/uPlot.min.css";
import { formatNumber } from "@/lib/format";
import { useSize } from "@/lib/hooks";
import { useTheme } from "@/lib/theme";
import { Card } from "../Page";
import styles from "./Chart.module.css";
import type { ChartProps, Series } from "./types";

const HEIGHT = 200;
const COLOUR_COUNT = 8;
const DASH = [8, 6];
const MAX_POINTS_WITH_MARKERS = 40;
const INTEGER_STEPS = Array.from({ length: 13 }, (_, power) =>
  [1, 2, 5].map((digit) => digit * 10 ** power),
).flat();

const seriesColour = (index: number) => `var(--series-${(index % COLOUR_COUNT) + 1})`;

/** By default, lines that repeat a colour are dashed. */
const isDashed = (series: Series[], index: number) =>
  series[index]?.dashed ?? index >= COLOUR_COUNT;

/** A canvas cannot use CSS variables. */
function resolveColour(element: HTMLElement, colour: string): string {
  element.style.color = colour;
  const resolved = getComputedStyle(element).color;
  element.style.color = "";
  return resolved;
}

const align = (series: Series[]) =>
  uPlot.join(series.map(({ points }) => [points.map(([x]) => x), points.map(([, y]) => y)]));

export function Chart(props: ChartProps) {
  const { title, series, xLabel, formatX = String, formatY = formatNumber, fromZero } = props;
  const container = useRef<HTMLDivElement>(null);
  const plot = useRef<uPlot | null>(null);
  const [hovered, setHovered] = useState<number | null>(null);
  const { width } = useSize(container);
  const theme = useTheme();
  const data = useMemo(() => align(series), [series]);
  const latest = useRef({ data, formatX, formatY, onSelect: props.onSelect });
  latest.current = { data, formatX, formatY, onSelect: props.onSelect };

  // biome-ignore lint/correctness/useExhaustiveDependencies: the resolved colours depend on the theme
  useLayoutEffect(() => {
    const element = container.current;
    if (!element || width === 0) return;
    const colour = (value: string) => resolveColour(element, value);
    const axis = {
      stroke: colour("var(--text-muted)"),
      font: `11px ${getComputedStyle(element).fontFamily}`,
      ticks: { show: false },
    };
    const options: uPlot.Options = {
      width,
      height: HEIGHT,
      padding: [12, 28, 0, 0],
      legend: { show: false },
      cursor: { y: false, drag: { x: false } },
      scales: {
        x: { time: false, range: (_, min, max) => (min === max ? [min - 1, max + 1] : [min, max]) },
        y: fromZero ? { range: (_, __, max) => [0, max * 1.1 || 1] } : {},
      },
      axes: [
        {
          ...axis,
          size: 28,
          space: 84,
          incrs: INTEGER_STEPS,
          grid: { show: false },
          values: (_, ticks) => ticks.map((x) => latest.current.formatX(x)),
        },
        {
          ...axis,
          size: 62,
          space: 36,
          grid: { stroke: colour("var(--border)"), width: 1 },
          values: (_, ticks) => ticks.map((y) => latest.current.formatY(y)),
        },
      ],
      series: [
        {},
        ...Array.from({ length: series.length }, (_, index): uPlot.Series => {
          const stroke = colour(seriesColour(index));
          const show = ({ data }: uPlot) => data[0].length <= MAX_POINTS_WITH_MARKERS;
          const dash = isDashed(series, index) ? DASH : undefined;
          return { stroke, dash, width: 2, points: { show, size: 5, fill: stroke } };
        }),
      ],
      hooks: { setCursor: [({ cursor }) => setHovered(cursor.idx ?? null)] },
    };
    const chart = new uPlot(options, latest.current.data, element);
    chart.over.addEventListener("click", () => {
      const x = chart.data[0][chart.cursor.idx ?? -1];
      if (x !== undefined) latest.current.onSelect?.(x);
    });
    plot.current = chart;
    return () => chart.destroy();
  }, [width, theme, series.length, fromZero]);

  useLayoutEffect(() => plot.current?.setData(data), [data]);

  const hoveredX = hovered === null ? undefined : data[0][hovered];
  const valueText = (index: number) => {
    const y = hovered === null ? series[index]?.points.at(-1)?.[1] : data[index + 1]?.[hovered];
    return y === undefined || y === null ? "–" : formatY(y);
  };
  const isSingle = series.length === 1;
  return (
    <Card
      title={title}
      note={hoveredX !== undefined && `${xLabel} ${formatX(hoveredX)}`}
      actions={isSingle && <strong class={styles.value}>{valueText(0)}</strong>}
      flush
    >
      <div
        ref={container}
        class={styles.plot}
        data-selectable={props.onSelect && ""}
        style={{ height: `${HEIGHT}px` }}
        role="img"
        aria-label={`${title} by ${xLabel}`}
      />
      {!isSingle && (
        <ul class={styles.legend}>
          {series.map(({ label }, index) => (
            <li key={label}>
              <i
                style={{ background: seriesColour(index) }}
                data-dashed={isDashed(series, index)}
              />
              <span class="truncate muted">{label}</span>
              <span class={styles.value}>{valueText(index)}</span>
            </li>
          ))}
        </ul>
      )}
    </Card>
  );
}
