import { ArrowDownToLine, Clock, Download, Radio, ScrollText, TextWrap } from "lucide-preact";
import type { RefObject } from "preact";
import { useLayoutEffect, useRef } from "preact/hooks";
import { useLiveRun } from "@/api/live-run";
import { inNamespace } from "@/api/namespace";
import { Button } from "@/components/Button";
import { EmptyState, ErrorNotice, Loading, Notice } from "@/components/Feedback";
import { Card } from "@/components/Page";
import { Tag } from "@/components/Status";
import { classes } from "@/lib/classes";
import { plural } from "@/lib/format";
import { updateQuery, useRoute } from "@/lib/router";
import { saveText, toPlainText } from "./download";
import styles from "./LogPanel.module.css";
import { LogRows } from "./LogRows";
import { SearchBar } from "./SearchBar";
import { useHighlights } from "./use-highlights";
import { useLog } from "./use-log";
import { useSearch } from "./use-search";
import { useVirtualRows } from "./use-virtual-rows";

export interface LogProps {
  /** Empty for the whole run. */
  path: string;
  /** All attempts by default. */
  attempt?: number;
  /** The log opens at its last occurrence. */
  errorLine?: string;
}

export function LogPanel({ path, attempt, errorLine }: LogProps) {
  const { runId } = useLiveRun();
  const { find = "", times, wrap } = useRoute().query;
  const [showsTimes, wraps] = [times === "on", wrap !== "off"];
  const { log, status, error } = useLog(path, attempt);
  const body = useRef<HTMLDivElement>(null);
  useTopProperty(body);
  const rows = useVirtualRows(log.count);
  const matches = useSearch(log, find);
  const finalErrorLine = status === "complete" ? errorLine : undefined;
  const { toneOf, errorIndex } = useHighlights(log, rows, matches, finalErrorLine);

  const [isLoading, isLive] = [status === "loading", status === "live"];
  const fileName = [runId, path, attempt && `attempt-${attempt}`].filter(Boolean).join("-");
  const quiet = { variant: "quiet", small: true } as const;
  return (
    <Card flush>
      <div class={styles.toolbar}>
        <SearchBar text={find} matches={matches} />
        <div class={classes("muted", styles.summary)}>
          {log.count > 0 && plural(log.count, "line")}
          {isLive && (
            <Tag tone="info" icon={Radio}>
              live
            </Tag>
          )}
        </div>
        <div class={styles.controls}>
          {errorIndex !== undefined && (
            <Button {...quiet} onClick={() => rows.scrollTo(errorIndex)}>
              Go to the error
            </Button>
          )}
          <Button
            {...quiet}
            icon={Clock}
            label="Show times"
            pressed={showsTimes}
            onClick={() => updateQuery({ times: showsTimes ? undefined : "on" })}
          />
          <Button
            {...quiet}
            icon={TextWrap}
            label="Wrap lines"
            pressed={wraps}
            onClick={() => updateQuery({ wrap: wraps ? "off" : undefined })}
          />
          <Button
            {...quiet}
            icon={Download}
            label="Download the log"
            busy={isLoading}
            disabled={log.count === 0}
            onClick={() => saveText(`${fileName}.log`, toPlainText(log, path))}
          />
        </div>
      </div>
      {(error || log.isFull) && (
        <div class={styles.notice}>
          {error ? (
            <ErrorNotice error={error} />
          ) : (
            <TooLong target={path ? `'${runId}/${path}'` : runId} />
          )}
        </div>
      )}
      <div ref={body} class={styles.body}>
        <LogRows {...{ log, rows, path, wraps, showsTimes, toneOf }} pattern={matches?.pattern} />
        {log.count === 0 && !error && (
          <div class={classes(styles.placeholder, isLive && styles.waiting)}>
            {isLoading ? <Loading /> : <NoOutput isLive={isLive} />}
          </div>
        )}
        {isLive && !rows.isFollowing && (
          <div class={styles.follow}>
            <Button icon={ArrowDownToLine} onClick={rows.follow}>
              Follow the output
            </Button>
          </div>
        )}
      </div>
    </Card>
  );
}

const NoOutput = ({ isLive }: { isLive: boolean }) => (
  <EmptyState icon={ScrollText} title={isLive ? "No output yet" : "No output"}>
    {isLive ? "Lines appear here as they are written." : "Nothing was written to stdout or stderr."}
  </EmptyState>
);

const TooLong = ({ target }: { target: string }) => (
  <Notice tone="warning">
    This is only the start of a very long log. Open the log of a single step, or run{" "}
    <code>{inNamespace(`dagmar logs ${target}`)}</code>.
  </Notice>
);

/** Keeps the CSS property `--top` of an element at its distance from the top of the page. */
function useTopProperty(ref: RefObject<HTMLElement | null>) {
  useLayoutEffect(() => {
    let frame = 0;
    const measure = () => {
      const top = (ref.current?.getBoundingClientRect().top ?? 0) + scrollY;
      ref.current?.style.setProperty("--top", `${Math.ceil(top)}px`);
    };
    // Resizing the observed element in the callback is reported as an error.
    const observer = new ResizeObserver(() => {
      frame = requestAnimationFrame(measure);
    });
    observer.observe(document.body);
    measure();
    return () => {
      observer.disconnect();
      cancelAnimationFrame(frame);
    };
  }, [ref]);
}
