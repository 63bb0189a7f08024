import {
  Calendar,
  CircleOff,
  CirclePlay,
  GitCommitHorizontal,
  Hourglass,
  Link,
  ListChecks,
  RotateCw,
  Timer,
  User,
} from "lucide-preact";
import { useLiveRun } from "@/api/live-run";
import { useCall } from "@/api/queries";
import { useRunRecord } from "@/api/runs";
import type { RunContext } from "@/api/schema";
import { Commit } from "@/components/Commit";
import { Meta } from "@/components/Page";
import { CountsBar } from "@/components/Status";
import { RunDuration, Time } from "@/components/Time";
import { formatDuration, parseTime, plural } from "@/lib/format";
import { useNow } from "@/lib/hooks";
import { urls } from "@/lib/router";
import { formatCounts, formatTrigger, isInterrupted, isLive, startedAt } from "@/lib/states";
import styles from "./RunMeta.module.css";
import { useFailures } from "./use-failures";

/** The line of facts below the heading of a run. */
export function RunMeta() {
  const { summary } = useLiveRun();
  const context = useRunRecord(summary).data?.context;
  const build = context?.deployment?.build;
  const commit = context && renderCommit(context);
  // The summary also counts the composites around a failed step.
  const failed = useFailures().totalSize ?? summary.counts?.failed;
  const counts = formatCounts({ ...summary.counts, failed });
  return (
    <>
      <Meta icon={Calendar} label="Started">
        <Time time={startedAt(summary)} />
      </Meta>
      {!isInterrupted(summary) && (
        <Meta icon={Timer} label={summary.generation ? "Duration of the last retry" : "Duration"}>
          <RunDuration run={summary} />
        </Meta>
      )}
      {summary.state === "RUN_STATE_RUNNING" && isLive(summary) && <Estimate />}
      {summary.generation ? (
        <Meta icon={RotateCw} label="Retries">
          {plural(summary.generation, "retry", "retries")}
        </Meta>
      ) : null}
      {context && <Trigger context={context} />}
      {context && <References context={context} />}
      {build && !build.counts && (
        <Meta icon={CircleOff} label="Note">
          Does not count: {build.reason}
        </Meta>
      )}
      {commit && (
        <Meta icon={GitCommitHorizontal} label="Commit">
          {commit}
        </Meta>
      )}
      {counts && (
        <Meta icon={ListChecks} label="Steps">
          <span class={styles.counts}>
            <span aria-hidden>{counts}</span>
            <CountsBar counts={{ ...summary.counts, failed }} />
          </span>
        </Meta>
      )}
    </>
  );
}

/** The commit with which the latest steps ran; null if there is none. */
export function renderCommit(context: RunContext) {
  const code = context.codeIdentities?.at(-1);
  if (!code?.identifier) return null;
  return <Commit commit={code.identifier} dirty={!code.dependable} repository={code.url} />;
}

function Estimate() {
  const { runId } = useLiveRun();
  const { data = {} } = useCall("RunService/EstimateEndTime", { runId }, { poll: true });
  const now = useNow(1000);
  if (!data.runCount && !data.longestDuration) return null;
  const remaining = (time?: string) => (parseTime(time) ?? now) - now;
  const [least, most] = [remaining(data.earliestTime), remaining(data.latestTime)];
  let text = "taking longer than usual";
  if (most > 0)
    text = `${least > 0 ? formatDuration(least) : "up"} to ${formatDuration(most)} left`;
  return (
    <Meta icon={Hourglass} label="Estimate from earlier runs">
      {text}
    </Meta>
  );
}

/** The runs whose results are parameters of this one. A window shows its newest run. */
function References({ context }: { context: RunContext }) {
  if (context.awaitsReferences) return null;
  return (
    <>
      {context.references?.map(({ parameter, targets = [] }) => {
        const runId = targets.at(-1)?.runId;
        return runId ? (
          <Meta key={parameter} icon={Link} label="Uses the result of">
            <span>
              <a href={urls.run(runId)}>{runId}</a>
              {targets.length > 1 && ` and ${targets.length - 1} more`}
            </span>
          </Meta>
        ) : null;
      })}
    </>
  );
}

function Trigger({ context }: { context: RunContext }) {
  const { summary } = useLiveRun();
  const { upstreamRuns = [], parent, object, backfill } = context.deployment ?? {};
  const kind = formatTrigger(summary);
  if (!kind || summary.trigger === "TRIGGER_KIND_MANUAL") {
    const user = (context.firstSubmitter ?? context.submitter)?.name;
    return user ? (
      <Meta icon={User} label="Started by">
        {user}
      </Meta>
    ) : null;
  }
  return (
    <Meta icon={CirclePlay} label="Trigger">
      <span class={styles.trigger}>
        {kind}
        {backfill ? ` ${backfill}` : null}
        {object && ` ${object}`}
        {parent && (
          <>
            {" "}
            <a href={urls.step(parent.runId, parent.step)}>{parent.runId}</a>
          </>
        )}
        {upstreamRuns.map((runId, index) => (
          <span key={runId}>
            {index === 0 && summary.trigger === "TRIGGER_KIND_SUCCESS" ? " " : ", "}
            <a href={urls.run(runId)}>{runId}</a>
          </span>
        ))}
      </span>
    </Meta>
  );
}
