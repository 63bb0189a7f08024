import { ChartGantt } from "lucide-preact";
import { useRef } from "preact/hooks";
import { useLiveRun } from "@/api/live-run";
import { useCall } from "@/api/queries";
import type { StepKind } from "@/api/schema";
import { EmptyState, Loaded } from "@/components/Feedback";
import { Switch } from "@/components/Form";
import { Card } from "@/components/Page";
import { TableFooter } from "@/components/Table";
import { formatDateTime, parseTime } from "@/lib/format";
import { useNow, useSize } from "@/lib/hooks";
import { updateQuery } from "@/lib/router";
import { isLive, STATES } from "@/lib/states";
import styles from "./Timeline.module.css";
import { TimelineRows } from "./TimelineRows";
import { formatTick, positionOf, type TimeScale, timeScale } from "./time-scale";
import { extentOf, generationStart, isUnfinished } from "./timeline-bars";
import { type Rows, useCriticalOnly, useRows } from "./timeline-rows";

const NOW_UPDATE_MS = 250;
const TICK_LABEL_PIXELS = 36;

/** When the steps of the run on display (path ""), or of a composite or frame, waited and ran. */
export function Timeline({ path }: { path: string }) {
  const isCriticalOnly = useCriticalOnly();
  return (
    <Card
      title="Timeline"
      flush
      actions={
        // biome-ignore lint/a11y/noLabelWithoutControl: the switch is its control
        <label class="row small muted">
          Critical path only
          <Switch
            label="Critical path only"
            checked={isCriticalOnly}
            onChange={(isOn) => updateQuery({ critical: isOn ? "only" : undefined })}
          />
        </label>
      }
    >
      {path ? <PartContents path={path} /> : <Contents path="" />}
    </Card>
  );
}

function PartContents({ path }: { path: string }) {
  const { runId } = useLiveRun();
  const step = useCall("StepService/GetStep", { runId, path }, { follow: runId });
  return <Loaded query={step}>{({ kind }) => <Contents path={path} kind={kind} />}</Loaded>;
}

function Contents({ path, kind }: { path: string; kind?: StepKind }) {
  const rows = useRows(path, kind);
  return (
    <Loaded query={rows.query}>
      {({ totalSize }) =>
        totalSize ? (
          <Chart rows={rows} />
        ) : (
          <EmptyState icon={ChartGantt} title="No steps have started here" />
        )
      }
    </Loaded>
  );
}

function Chart({ rows }: { rows: Rows }) {
  const { summary } = useLiveRun();
  const axis = useRef<HTMLDivElement>(null);
  const { width } = useSize(axis);
  const isWholeRun = rows.path === "";
  const isGrowing = isLive(summary) && (isWholeRun || rows.loaded.some(isUnfinished));
  const clock = useNow(isGrowing ? NOW_UPDATE_MS : 0);

  const since = generationStart(summary);
  const times = isWholeRun ? [summary.submitTime, summary.endTime].map(parseTime) : [];
  if (isGrowing) times.push(clock);
  // Nothing says when a run was interrupted, so its unfinished bars end with the last known time.
  const extent = extentOf(rows.loaded, { since, now: Number.NEGATIVE_INFINITY }, times);
  const scale = timeScale(extent ?? { start: 0, end: 0 }, width, isGrowing);
  const period = { since, now: extent?.end ?? clock };
  return (
    <>
      {/* biome-ignore lint/a11y/noStaticElementInteractions: it handles the keys of its links */}
      <div class={styles.chart} onKeyDown={moveFocus}>
        <div class={styles.header} aria-hidden>
          <span>Step</span>
          <span>Duration</span>
        </div>
        <div ref={axis} class={styles.axis} aria-hidden>
          {extent && <Axis scale={scale} width={width} now={isGrowing ? period.now : undefined} />}
        </div>
        <TimelineRows rows={rows} depth={0} period={period} scale={scale} />
      </div>
      <TableFooter>
        <Legend />
        {extent && <span class={styles.legend}>Starts at {formatDateTime(extent.start)}</span>}
      </TableFooter>
    </>
  );
}

function Axis({ scale, width, now }: { scale: TimeScale; width: number; now?: number }) {
  const hasRoom = (time: number) => (1 - positionOf(time, scale)) * width >= TICK_LABEL_PIXELS;
  const at = (time: number) => ({ left: `${100 * positionOf(time, scale)}%` });
  return (
    <>
      {scale.ticks.map((tick) => (
        <span key={tick} class={styles.tick} style={at(scale.start + tick)}>
          {hasRoom(scale.start + tick) && formatTick(tick)}
        </span>
      ))}
      {now !== undefined && (
        <span class={styles.now} style={at(now)}>
          <span>now</span>
        </span>
      )}
    </>
  );
}

const Legend = () => (
  <span class={styles.legend}>
    <span title="The chain of steps that has determined the duration of the run">
      <i class={styles.critical} />
      critical path
    </span>
    <span>
      <i class={styles.wait} />
      waiting to start
    </span>
    {(["running", "done", "cached", "failed"] as const).map((state) => (
      <span key={state}>
        <i class={styles.bar} data-tone={STATES[state].tone} />
        {STATES[state].label}
      </span>
    ))}
  </span>
);

/** The up and down arrows move the focus between the names. */
function moveFocus(event: KeyboardEvent & { currentTarget: HTMLElement }) {
  const distance = { ArrowDown: 1, ArrowUp: -1 }[event.key];
  if (!distance || !(event.target instanceof HTMLAnchorElement)) return;
  const links = [...event.currentTarget.querySelectorAll("a")];
  links[links.indexOf(event.target) + distance]?.focus();
  event.preventDefault();
}
