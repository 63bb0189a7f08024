import { CircleX, ScrollText, TriangleAlert } from "lucide-preact";
import { useState } from "preact/hooks";
import { useLiveRun } from "@/api/live-run";
import { useCall } from "@/api/queries";
import type { StepFailure } from "@/api/schema";
import { Button } from "@/components/Button";
import { ErrorNotice, Message } from "@/components/Feedback";
import { Card } from "@/components/Page";
import { StatusIcon } from "@/components/Status";
import { TableFooter } from "@/components/Table";
import { classes } from "@/lib/classes";
import { formatCount, formatItemLabel, plural } from "@/lib/format";
import { urls } from "@/lib/router";
import { LogExcerpt } from "@/views/logs/LogExcerpt";
import styles from "./Failures.module.css";
import { RetryButton } from "./RetryButton";

const FEW = 4;
const MANY = 100;

/** The failed steps of the run on display. `compact` shows only a line about the first. */
export function Failures({ compact }: { compact: boolean }) {
  const { runId, summary } = useLiveRun();
  const [pageSize, setPageSize] = useState(FEW);
  const enabled = Boolean(summary.counts?.failed);
  const { data, error } = useCall(
    "StepService/ListFailures",
    { runId, pageSize },
    { follow: runId, keepPrevious: true, enabled },
  );
  if (!enabled) return null;
  if (error) return <ErrorNotice error={error} />;
  const { failures = [], totalSize = 0 } = data ?? {};
  const [first, ...others] = failures;
  if (!first || (compact && first.isHandled)) return null;
  if (compact) {
    return (
      <Card tone="danger" flush>
        <FailureRows failures={[first]} />
      </Card>
    );
  }

  const footer = totalSize > FEW && (
    <TableFooter>
      {formatCount(failures.length)} of {plural(totalSize, "failed step")}
      <Button small onClick={() => setPageSize(pageSize === FEW ? MANY : FEW)}>
        {pageSize === FEW ? "Show more" : "Show fewer"}
      </Button>
    </TableFooter>
  );
  if (first.isHandled) {
    const title = plural(totalSize, "handled failure");
    return (
      <Card icon={TriangleAlert} title={title} note="allowed by the pipeline" flush>
        <FailureRows failures={failures} />
        {footer}
      </Card>
    );
  }
  const { path, item, reason = "", attempt, errorLine } = first;
  return (
    <Card
      tone="danger"
      icon={CircleX}
      title={
        <>
          <a class="name" href={urls.step(runId, path)}>
            {path}
          </a>{" "}
          failed
        </>
      }
      note={
        <span class="row">
          {item && (
            <span class={classes("truncate", styles.item)} title={item}>
              {formatItemLabel(item)}
            </span>
          )}
          <span>
            <Message text={reason} />
            {(attempt?.number ?? 0) > 1 && ` in attempt ${attempt?.number}`}
          </span>
        </span>
      }
      actions={
        <>
          {attempt && (
            <Button small icon={ScrollText} href={urls.step(runId, path, { tab: "logs" })}>
              Open log
            </Button>
          )}
          <RetryButton key={path} step={path} hasFailed small />
        </>
      }
      flush
    >
      {(attempt?.lastLines || others.length > 0) && (
        <>
          {attempt?.lastLines && <LogExcerpt text={attempt.lastLines} errorLine={errorLine} />}
          {others.length > 0 && <FailureRows failures={others} />}
          {footer}
        </>
      )}
    </Card>
  );
}

function FailureRows({ failures }: { failures: StepFailure[] }) {
  const { runId } = useLiveRun();
  return (
    <ul class={styles.rows} aria-label="Failed steps">
      {failures.map(({ path, item, reason, errorLine }) => (
        <li key={path}>
          <StatusIcon state="failed" />
          <a class="name truncate" href={urls.step(runId, path)}>
            {path}
          </a>
          <span class="muted truncate" title={item}>
            {item && formatItemLabel(item)}
          </span>
          <code class="truncate" title={errorLine || reason}>
            {errorLine || reason}
          </code>
        </li>
      ))}
    </ul>
  );
}
