import {
  Calendar,
  Cpu,
  GitCommitHorizontal,
  ListChecks,
  LogOut,
  MemoryStick,
  Server,
  Timer,
} from "lucide-preact";
import { useLiveRun } from "@/api/live-run";
import type { AttemptRecord } from "@/api/schema";
import { Commit } from "@/components/Commit";
import { Meta } from "@/components/Page";
import { STEP_KINDS } from "@/components/step-kinds";
import { Elapsed, Time } from "@/components/Time";
import { plural } from "@/lib/format";
import { withQuery } from "@/lib/router";
import { formatCounts, formatExit, isLive } from "@/lib/states";
import { AttemptDuration } from "./Attempts";
import { attemptsOf, type Step } from "./step";
import { formatCpuUsage, formatMemoryUsage } from "./usage";

/** The line of facts below the heading: those of an attempt, if the step has any. */
export function StepMeta({ step, attempt }: { step: Step; attempt?: AttemptRecord }) {
  const { summary } = useLiveRun();
  const { kind = "STEP_KIND_UNSPECIFIED", row = {}, code } = step;
  const { icon, label } = STEP_KINDS[kind];
  const startTime = attempt?.startTime ?? row.startTime;
  const isRunning = row.status === "NODE_STATUS_LEASED" && isLive(summary);
  const exit = attempt && formatExit(attempt);
  const counts = formatCounts(row.counts);
  return (
    <>
      <Meta icon={icon} label="Kind">
        {row.path?.endsWith("]") ? "item" : label}
      </Meta>
      {exit && (
        <Meta icon={LogOut} label="Outcome">
          {exit}
        </Meta>
      )}
      {startTime && (
        <Meta icon={Calendar} label="Started">
          <Time time={startTime} />
        </Meta>
      )}
      {startTime && (attempt || isRunning || row.endTime) && (
        <Meta icon={Timer} label="Duration">
          {attempt ? (
            <AttemptDuration attempt={attempt} />
          ) : (
            <Elapsed start={startTime} end={isRunning ? undefined : row.endTime} />
          )}
        </Meta>
      )}
      {attempt?.usage && (
        <>
          <Meta icon={Cpu} label="CPU time">
            {formatCpuUsage(attempt)}
          </Meta>
          <Meta icon={MemoryStick} label="Peak memory">
            {formatMemoryUsage(attempt)}
          </Meta>
        </>
      )}
      {attempt?.worker && (
        <Meta icon={Server} label="Worker">
          {attempt.ranks?.length ? (
            <a href={withQuery({ tab: "details" })}>{plural(attempt.ranks.length, "rank")}</a>
          ) : (
            attempt.worker
          )}
        </Meta>
      )}
      {/* An earlier attempt may have run another commit. */}
      {code?.identifier && attempt === attemptsOf(step).at(-1) && (
        <Meta icon={GitCommitHorizontal} label="Commit">
          <Commit commit={code.identifier} dirty={!code.dependable} repository={code.url} />
        </Meta>
      )}
      {counts && (
        <Meta icon={ListChecks} label="Steps">
          {counts}
        </Meta>
      )}
    </>
  );
}
