import { X } from "lucide-preact";
import { useState } from "preact/hooks";
import type { RunSummary } from "@/api/schema";
import { Facts } from "@/components/Page";
import { StatusIcon } from "@/components/Status";
import { Tooltip } from "@/components/Tooltip";
import { classes } from "@/lib/classes";
import { moveAmongLinks } from "@/lib/keyboard";
import { urls } from "@/lib/router";
import { hasEnded, STATES, stateOf } from "@/lib/states";
import styles from "./ResultStrip.module.css";
import { type Bar, describeRun, SLOT_COUNT, toBars } from "./strip";

interface Target {
  runId?: string;
  anchor: Element;
}

/** The latest runs of a pipeline as bars. It is one tab stop, and the arrow keys move within it. */
export function ResultStrip({ pipeline, runs }: { pipeline: string; runs: RunSummary[] }) {
  const [focusedId, setFocusedId] = useState<string>();
  const [target, setTarget] = useState<Target>();
  const tabStop = runs.find(({ runId }) => runId === focusedId) ?? runs[0];
  const described = target && runs.find(({ runId }) => runId === target.runId);
  const hideTooltip = () => setTarget(undefined);

  return (
    <>
      <div
        class={styles.strip}
        role="toolbar"
        aria-label={`Latest runs of ${pipeline}`}
        onKeyDown={moveAmongLinks}
        onMouseLeave={hideTooltip}
      >
        {Array.from({ length: SLOT_COUNT - runs.length }, (_, slot) => (
          <span key={slot} class={styles.empty} />
        ))}
        {toBars(runs, Date.now()).map(({ run, height }) => (
          <a
            key={run.runId}
            href={urls.run(run.runId)}
            aria-label={[run.runId, ...describeRun(run).map(([, value]) => value)].join(", ")}
            tabIndex={run === tabStop ? 0 : -1}
            onMouseEnter={({ currentTarget }) =>
              setTarget({ runId: run.runId, anchor: currentTarget })
            }
            onFocus={({ currentTarget }) => {
              setFocusedId(run.runId);
              setTarget({ runId: run.runId, anchor: currentTarget });
            }}
            onBlur={hideTooltip}
          >
            <ResultBar run={run} height={height} />
          </a>
        ))}
      </div>
      {described && (
        <Tooltip anchor={{ element: target.anchor }} onDismiss={hideTooltip}>
          <strong class="row">
            <StatusIcon state={stateOf(described.state)} />
            {described.runId}
          </strong>
          <Facts facts={describeRun(described)} />
        </Tooltip>
      )}
    </>
  );
}

function ResultBar({ run, height }: Bar) {
  const state = stateOf(run.state);
  return (
    <span
      class={classes(styles.bar, !hasEnded(run) && styles.unfinished)}
      data-tone={STATES[state].tone}
      style={{ height: `${100 * height}%` }}
    >
      {state === "failed" && <X aria-hidden />}
    </span>
  );
}
