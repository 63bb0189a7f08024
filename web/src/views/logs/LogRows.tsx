import { Component } from "preact";
import { useMemo } from "preact/hooks";
import { useLiveRun } from "@/api/live-run";
import { classes } from "@/lib/classes";
import { formatClock, formatDateTime } from "@/lib/format";
import { urls, useRoute, withQuery } from "@/lib/router";
import type { Tone } from "@/lib/states";
import { AnsiText } from "./AnsiText";
import type { Line } from "./chunk";
import styles from "./Lines.module.css";
import type { Log } from "./log";
import type { VirtualRows } from "./use-virtual-rows";

/** The log of a rank, such as `train[1]`, belongs to the page of its step. */
const RANK_SUFFIX = /\[\d+\]$/;
const MAX_STEP_WIDTH = 28;

interface Display {
  /** The path whose log this is. The lines of the steps inside it are labelled. */
  path: string;
  showsTimes: boolean;
  pattern?: RegExp;
}

interface LogRowsProps extends Display {
  log: Log;
  rows: VirtualRows;
  wraps: boolean;
  toneOf: (index: number) => Tone | undefined;
}

export function LogRows({ log, rows, wraps, toneOf, ...display }: LogRowsProps) {
  const { first, end } = rows;
  // biome-ignore lint/correctness/useExhaustiveDependencies: the log changes in place
  const lines = useMemo(() => log.lines(first, end), [log, log.size, first, end]);
  const widths = {
    "--number-width": `${String(log.count).length}ch`,
    "--step-width": `${Math.min(log.maxPathLength - display.path.length, MAX_STEP_WIDTH) + 0.5}ch`,
  };
  return (
    <div
      {...rows.scrollerProps}
      class={classes(styles.lines, styles.log, !wraps && styles.unwrapped)}
      style={widths}
      role="log"
      aria-label="Output"
      // Scrolling adds rows too, which a screen reader would announce.
      aria-live="off"
      // biome-ignore lint/a11y/noNoninteractiveTabindex: the keyboard must be able to scroll it
      tabIndex={0}
    >
      <div {...rows.listProps}>
        {lines.map((line, position) => (
          <Row
            key={line.index}
            line={line}
            tone={toneOf(line.index)}
            startsStep={line.path !== lines[position - 1]?.path}
            isAtTop={line.index === rows.top}
            {...display}
          />
        ))}
      </div>
    </div>
  );
}

interface RowProps extends Display {
  line: Line;
  tone?: Tone;
  startsStep: boolean;
  isAtTop: boolean;
}

/** Scrolling renders the list in every frame, but changes few of its rows. */
class Row extends Component<RowProps> {
  override shouldComponentUpdate(next: RowProps) {
    return Object.entries(next).some(
      ([name, value]) => this.props[name as keyof RowProps] !== value,
    );
  }

  render() {
    return <RowContent {...this.props} />;
  }
}

function RowContent({ line, tone, startsStep, isAtTop, path, showsTimes, pattern }: RowProps) {
  const { runId } = useLiveRun();
  // The link to the line keeps the rest of the URL, so it must follow its changes.
  useRoute();
  const number = line.index + 1;
  // With all links in the tab order, the focus would never get past the log.
  const tabIndex = tone || isAtTop ? undefined : -1;
  return (
    <div
      class={classes(styles.line, styles.row, startsStep && styles.startsStep)}
      data-kind={line.kind}
      data-tone={tone}
      aria-current={tone ? "location" : undefined}
    >
      <a
        class={styles.number}
        href={withQuery({ line: number })}
        aria-label={`Line ${number}`}
        title={line.kind === "stderr" ? "Written to stderr" : undefined}
        tabIndex={tabIndex}
      >
        {number}
      </a>
      <div class={styles.content}>
        {showsTimes && <LineTime time={line.time} />}
        {line.path !== path && (
          <a
            class={classes("truncate", styles.step)}
            href={urls.step(runId, line.path.replace(RANK_SUFFIX, ""), { tab: "logs" })}
            title={line.path}
            tabIndex={tabIndex}
          >
            {line.path.slice(path.length).replace(/^\./, "")}
          </a>
        )}
        <AnsiText text={line.text} pattern={pattern} />
      </div>
    </div>
  );
}

const LineTime = ({ time }: { time?: number }) => (
  <span class={styles.time} title={time ? formatDateTime(time) : undefined}>
    {time && formatClock(time)}
  </span>
);
