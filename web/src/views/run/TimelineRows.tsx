import { ChevronRight, ChevronsDown, ChevronsUp, Zap } from "lucide-preact";
import { useId, useRef, useState } from "preact/hooks";
import { useLiveRun } from "@/api/live-run";
import type { TimelineRow } from "@/api/schema";
import { Button } from "@/components/Button";
import { Loaded } from "@/components/Feedback";
import { StatusIcon } from "@/components/Status";
import { fansOut, frameNoun } from "@/components/step-kinds";
import type { Anchor } from "@/components/Tooltip";
import { formatCount, formatDuration, formatItemLabel, parseTime, plural } from "@/lib/format";
import { lastSegment } from "@/lib/paths";
import { updateQuery, urls, useRoute } from "@/lib/router";
import { isLive } from "@/lib/states";
import styles from "./Timeline.module.css";
import { TimelineLane } from "./TimelineLane";
import { TimelineTooltip } from "./TimelineTooltip";
import type { Interval } from "./time-scale";
import { hasContents, isUnfinished, type Period, rowState } from "./timeline-bars";
import { FIRST_NESTED_ROWS, PAGE_SIZE, type Rows, rowsParameter, useRows } from "./timeline-rows";

interface Layout {
  depth: number;
  period: Period;
  scale: Interval;
}

export function TimelineRows({ rows, ...layout }: Layout & { rows: Rows }) {
  const { path, limit, offset, shown, remaining } = rows;
  const showUpTo = (count: number) => updateQuery({ [rowsParameter(path)]: count });
  return (
    <ul style={{ "--depth": layout.depth }} aria-label={path ? `Contents of ${path}` : "Steps"}>
      {offset > 0 && (
        <li class={styles.remark}>
          <Button
            small
            variant="quiet"
            icon={ChevronsUp}
            onClick={() => showUpTo(limit - Math.min(offset, PAGE_SIZE))}
          >
            Show earlier ({formatCount(offset)})
          </Button>
        </li>
      )}
      {shown.map((row) => (
        <Branch key={row.path} row={row} {...layout} />
      ))}
      {shown.length === 0 && remaining === 0 && (
        <li class={styles.remark}>
          {rows.loaded.length > 0
            ? "No step here is on the critical path"
            : "No steps have started here"}
        </li>
      )}
      {remaining > 0 && (
        <li key="more" class={styles.remark}>
          <Button
            small
            variant="quiet"
            icon={ChevronsDown}
            busy={rows.query.isPlaceholderData}
            onClick={() => showUpTo(limit + PAGE_SIZE)}
          >
            Show more ({formatCount(remaining)} left)
          </Button>
        </li>
      )}
    </ul>
  );
}

type RowProps = Layout & { row: TimelineRow };

/** A row, and its contents if it is expanded. */
function Branch(props: RowProps) {
  const parameter = rowsParameter(props.row.path ?? "");
  const isExpanded = useRoute().query[parameter] !== undefined && hasContents(props.row);
  const toggle = () => updateQuery({ [parameter]: isExpanded ? undefined : FIRST_NESTED_ROWS });
  return (
    <li>
      <Row {...props} isExpanded={isExpanded} onToggle={toggle} />
      {isExpanded && <Contents {...props} />}
    </li>
  );
}

function Contents({ row, depth, ...layout }: RowProps) {
  const rows = useRows(row.path ?? "", row.kind);
  return (
    <Loaded query={rows.query}>
      {() => <TimelineRows rows={rows} depth={depth + 1} {...layout} />}
    </Loaded>
  );
}

function Row(props: RowProps & { isExpanded: boolean; onToggle: () => void }) {
  const { row, period, scale, isExpanded, onToggle } = props;
  const { runId, summary, stepState } = useLiveRun();
  const { path = "" } = row;
  const state = rowState(row, stepState(row));
  const start = parseTime(row.startTime);
  const end = isUnfinished(row) && isLive(summary) ? period.now : parseTime(row.endTime);
  const duration = start !== undefined && end !== undefined && formatDuration(end - start);

  const tooltipId = useId();
  const lane = useRef<HTMLDivElement>(null);
  const [anchor, setAnchor] = useState<Anchor>();
  const hideTooltip = () => setAnchor(undefined);
  const showTooltip = (x?: number) => {
    const [element, lastBar] = [lane.current?.parentElement, lane.current?.lastElementChild];
    if (element) setAnchor({ element, x: x ?? (lastBar ?? element).getBoundingClientRect().left });
  };

  return (
    <div class={styles.row}>
      <div class={styles.label}>
        {hasContents(row) ? (
          <button
            type="button"
            class={styles.toggle}
            aria-label={`Contents of ${path}`}
            aria-expanded={isExpanded}
            onClick={onToggle}
          >
            <ChevronRight aria-hidden />
          </button>
        ) : (
          <span class={styles.toggle} />
        )}
        <StatusIcon state={state} />
        <a
          class="name truncate"
          href={urls.step(runId, path)}
          aria-describedby={anchor && tooltipId}
          onFocus={({ currentTarget }) => currentTarget.matches(":focus-visible") && showTooltip()}
          onBlur={hideTooltip}
        >
          {lastSegment(path)}
          {row.label && <span class={styles.itemLabel}> {formatItemLabel(row.label)}</span>}
        </a>
        <Notes row={row} isCached={state === "cached"} />
      </div>
      <div class={styles.duration}>{state === "cached" ? "cached" : duration}</div>
      <div
        ref={lane}
        class={styles.lane}
        onPointerMove={({ clientX }) => showTooltip(clientX)}
        onPointerDown={({ clientX }) => showTooltip(clientX)}
        onPointerLeave={hideTooltip}
      >
        <TimelineLane row={row} state={state} period={period} scale={scale} />
      </div>
      {anchor && (
        <TimelineTooltip
          id={tooltipId}
          row={row}
          state={state}
          period={period}
          anchor={anchor}
          onDismiss={hideTooltip}
        />
      )}
    </div>
  );
}

function Notes({ row, isCached }: { row: TimelineRow; isCached: boolean }) {
  const { kind, frameCount = 0, cachedCount = 0, attempts = [], counts } = row;
  return (
    <>
      {fansOut(kind) && frameCount > 0 && (
        <span class={styles.note}>{plural(frameCount, frameNoun(kind))}</span>
      )}
      {kind === "STEP_KIND_FRAME" && row.reason && <span class={styles.note}>{row.reason}</span>}
      {counts?.failed && kind !== "STEP_KIND_FRAME" && (
        <span class={styles.note} data-tone="danger">
          {formatCount(counts.failed)} failed
        </span>
      )}
      {attempts.length > 1 && <span class={styles.note}>{plural(attempts.length, "attempt")}</span>}
      {cachedCount > 0 && !isCached && (
        <span class={styles.note} data-tone="cached" title={plural(cachedCount, "cache hit")}>
          <Zap aria-hidden />
          {formatCount(cachedCount)}
          <span class="visually-hidden"> cached</span>
        </span>
      )}
      {row.isCritical && <span class="visually-hidden">on the critical path</span>}
    </>
  );
}
