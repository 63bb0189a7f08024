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
import { FEW_FAILURES, useFailures } from "./use-failures";

const MANY_FAILURES = 100;
/** How many levels of child runs are searched for the cause of a failure. */
const MAX_CHILD_DEPTH = 4;

/** The failed steps of the run on display. `compact` shows only a line about the first. */
export function Failures({ compact }: { compact: boolean }) {
  const { runId } = useLiveRun();
  const [pageSize, setPageSize] = useState(FEW_FAILURES);
  const { failures = [], totalSize = 0, error } = useFailures(pageSize);
  if (error) return <ErrorNotice error={error} />;
  const [first, ...others] = failures;
  if (!first || (compact && first.isHandled)) return null;
  if (compact) {
    return (
      <Card tone="danger" flush>
        <FailureRows failures={[first]} />
      </Card>
    );
  }

  const isShort = pageSize === FEW_FAILURES;
  const footer = totalSize > FEW_FAILURES && (
    <TableFooter>
      {formatCount(failures.length)} of {plural(totalSize, "failed step")}
      <Button small onClick={() => setPageSize(isShort ? MANY_FAILURES : FEW_FAILURES)}>
        {isShort ? "Show more" : "Show fewer"}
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
  const { path, item, reason = "", attempt, errorLine, childRunId } = first;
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
      {(attempt?.lastLines || childRunId || others.length > 0) && (
        <>
          {attempt?.lastLines && <LogExcerpt text={attempt.lastLines} errorLine={errorLine} />}
          {childRunId && <ChildFailure runId={childRunId} depth={1} />}
          {others.length > 0 && <FailureRows failures={others} />}
          {footer}
        </>
      )}
    </Card>
  );
}

/** The first failure of a run that a failed step has started. */
function ChildFailure({ runId, depth }: { runId: string; depth: number }) {
  const failure = useCall("StepService/ListFailures", { runId, pageSize: 1 }).data?.failures?.[0];
  if (!failure) return null;
  if (failure.childRunId && depth < MAX_CHILD_DEPTH) {
    return <ChildFailure runId={failure.childRunId} depth={depth + 1} />;
  }
  return <FailureRows failures={[failure]} childRunId={runId} />;
}

function FailureRows({ failures, childRunId }: { failures: StepFailure[]; childRunId?: string }) {
  const { runId } = useLiveRun();
  return (
    <ul class={styles.rows} aria-label={childRunId ? `Failure of ${childRunId}` : "Failed steps"}>
      {failures.map(({ path, item, reason, errorLine, isHandled }) => (
        <li key={path}>
          {isHandled ? (
            <TriangleAlert class="muted" role="img" aria-label="handled failure" />
          ) : (
            <StatusIcon state="failed" />
          )}
          <a class="name truncate" href={urls.step(childRunId ?? runId, path)}>
            {childRunId ? `${childRunId}/${path}` : path}
          </a>
          <span class="muted truncate" title={item}>
            {[item && formatItemLabel(item), isHandled && "handled"].filter(Boolean).join(" · ")}
          </span>
          <code class="truncate" title={errorLine || reason}>
            {errorLine || reason}
          </code>
        </li>
      ))}
    </ul>
  );
}
