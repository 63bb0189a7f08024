import { ArrowLeftRight, Calendar, GitCommitHorizontal, Timer, Workflow } from "lucide-preact";
import { useRunRecord } from "@/api/runs";
import type { RunSummary } from "@/api/schema";
import { Button } from "@/components/Button";
import { Commit } from "@/components/Commit";
import { Card, Meta } from "@/components/Page";
import { StatusBadge, Tag } from "@/components/Status";
import { RunDuration, Time } from "@/components/Time";
import { urls } from "@/lib/router";
import { startedAt, stateOf } from "@/lib/states";
import styles from "./Compare.module.css";
import { SideMark } from "./PairTable";
import type { Runs, Side } from "./sides";

export function RunHeader({ runs: [left, right] }: { runs: Runs }) {
  const swapped = urls.compare(right.runId, left.runId);
  return (
    <div class={styles.runs}>
      <RunCard run={left} other={right} side={0} />
      <Button variant="quiet" icon={ArrowLeftRight} label="Swap the runs" href={swapped} />
      <RunCard run={right} other={left} side={1} />
    </div>
  );
}

function RunCard({ run, other, side }: { run: RunSummary; other: RunSummary; side: Side }) {
  const code = useRunRecord(run).data?.context?.codeIdentities?.at(-1);
  const picker = urls.compare(other.runId, undefined, { as: side === 0 ? "a" : "b" });
  return (
    <Card flush>
      <div class={styles.run}>
        <div class="row">
          <SideMark side={side} />
          <a class={`name ${styles.runName}`} href={urls.run(run.runId)}>
            {run.runId}
          </a>
          <StatusBadge state={stateOf(run.state)} />
          {run.tag && <Tag>{run.tag}</Tag>}
        </div>
        <Button small href={picker} label={`Change ${run.runId} for another run`}>
          Change
        </Button>
        <div class={styles.runFacts}>
          <Meta icon={Workflow} label="Pipeline">
            {run.pipeline} {run.version && `v${run.version}`}
          </Meta>
          <Meta icon={Calendar} label="Started">
            <Time time={startedAt(run)} />
          </Meta>
          <Meta icon={Timer} label="Duration">
            <RunDuration run={run} />
          </Meta>
          {code?.identifier && (
            <Meta icon={GitCommitHorizontal} label="Commit">
              <Commit commit={code.identifier} dirty={!code.dependable} repository={code.url} />
            </Meta>
          )}
        </div>
      </div>
    </Card>
  );
}
