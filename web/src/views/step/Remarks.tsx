// How a step came by its result, one line each.

import {
  type LucideIcon,
  TriangleAlert,
  UserCheck,
  UserX,
  Workflow,
  Zap,
  ZapOff,
} from "lucide-preact";
import type { ComponentChildren } from "preact";
import { useLiveRun } from "@/api/live-run";
import type { ApprovalDecision, CacheLookup, Race } from "@/api/schema";
import { Message } from "@/components/Feedback";
import { fansOut } from "@/components/step-kinds";
import { Time } from "@/components/Time";
import { capitalize } from "@/lib/format";
import { urls, withQuery } from "@/lib/router";
import type { Tone } from "@/lib/states";
import styles from "./Step.module.css";
import type { Step } from "./step";

const MAX_REASONS = 3;
const MAX_RACES = 2;

export function Remarks({ step }: { step: Step }) {
  const { approval, cache, childRunId, kind, row = {} } = step;
  const mark = step.row?.metadata?.adoption;
  // In the other states, the explanation of the step has its reason.
  const isRunningOrDone =
    row.status === "NODE_STATUS_LEASED" || row.status === "NODE_STATUS_SUCCEEDED";
  return (
    <>
      {approval && <Decision {...approval} />}
      {mark && (
        <Remark icon={UserCheck} tone="warning">
          <strong>Adopted by {mark.user}</strong>: {mark.reason}
        </Remark>
      )}
      {fansOut(kind) && isRunningOrDone && row.reason && (
        <Remark icon={TriangleAlert} tone="warning">
          <Message text={capitalize(row.reason)} />
        </Remark>
      )}
      {row.metadata?.races?.slice(0, MAX_RACES).map((race) => (
        <RaceRemark key={`${race.path} ${race.step} ${race.other}`} {...race} />
      ))}
      {childRunId && (
        <Remark icon={Workflow} tone="accent">
          This step has started the run <a href={urls.run(childRunId)}>{childRunId}</a>.
        </Remark>
      )}
      {cache && (cache.isHit ? <CacheHit {...cache} /> : <CacheMiss {...cache} />)}
    </>
  );
}

interface RemarkProps {
  icon: LucideIcon;
  tone: Tone;
  children: ComponentChildren;
}

const Remark = ({ icon: Icon, tone, children }: RemarkProps) => (
  <p class={styles.remark} data-tone={tone}>
    <Icon aria-hidden />
    <span>{children}</span>
  </p>
);

const Decision = ({ approved, user, comment, decideTime }: ApprovalDecision) => (
  <Remark icon={approved ? UserCheck : UserX} tone={approved ? "success" : "danger"}>
    <strong>
      {approved ? "Approved" : "Rejected"} by {user}
    </strong>
    , <Time time={decideTime} />
    {comment && (
      <>
        : <q>{comment}</q>
      </>
    )}
  </Remark>
);

function RaceRemark({ path, step, other, isWrittenByBoth, isError }: Race) {
  const { runId } = useLiveRun();
  const link = (name?: string) => <a href={urls.step(runId, name)}>{name}</a>;
  return (
    <Remark icon={TriangleAlert} tone={isError ? "danger" : "warning"}>
      <strong>Race on {path}</strong>: {link(other)} writes it, and {link(step)}{" "}
      {isWrittenByBoth ? "does too" : "reads it"}. Order them with <code>needs</code>.
    </Remark>
  );
}

const CacheHit = ({ runId, step, upToDateFiles = [] }: CacheLookup) => (
  <Remark icon={Zap} tone="cached">
    <strong>{upToDateFiles.length > 0 ? "Up to date" : "Cache hit"}</strong>: the step did not run
    {upToDateFiles.length > 0 && `, and did not update ${upToDateFiles.join(", ")}`}. Its log and
    its outputs are from{" "}
    <a href={urls.step(runId, step)}>
      {step} in {runId}
    </a>
    .
  </Remark>
);

const CacheMiss = ({ reasons = [] }: CacheLookup) => (
  <Remark icon={ZapOff} tone="neutral">
    <strong>Cache miss</strong>
    {reasons.length > 0 && <Message text={`: ${reasons.slice(0, MAX_REASONS).join("; ")}`} />}
    {reasons.length > MAX_REASONS && (
      <>
        ; <a href={withQuery({ tab: "details" })}>{reasons.length - MAX_REASONS} more</a>
      </>
    )}
  </Remark>
);
