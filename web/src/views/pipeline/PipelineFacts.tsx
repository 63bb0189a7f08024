import {
  Activity,
  ArrowLeftToLine,
  ArrowRightFromLine,
  CalendarClock,
  Layers,
  Timer,
} from "lucide-preact";
import { Fragment } from "preact";
import type { GetPipelineResponse } from "@/api/schema";
import { Meta } from "@/components/Page";
import { Time } from "@/components/Time";
import { urls } from "@/lib/router";
import { describeTriggers, formatList } from "@/lib/triggers";

/** The line below the heading of a deployed pipeline. */
export function PipelineFacts({ deployment }: { deployment: GetPipelineResponse }) {
  const { pipeline = {}, downstream = [], waitingFor = [] } = deployment;
  const { name, nextRunTime, version, upstream = [], activeRuns, queuedRuns } = pipeline;
  const activity = [
    activeRuns && `${activeRuns} running`,
    queuedRuns && `${queuedRuns} queued`,
  ].filter(Boolean);
  return (
    <>
      <Meta icon={Timer} label="Triggers">
        {describeTriggers(pipeline)}
      </Meta>
      {nextRunTime && (
        <Meta icon={CalendarClock} label="Schedule">
          Next run <Time time={nextRunTime} />
        </Meta>
      )}
      {activity.length > 0 && (
        <Meta icon={Activity} label="Unfinished runs">
          {activity.join(", ")}
        </Meta>
      )}
      <Meta icon={Layers} label="Deployment">
        <a href={urls.pipeline(name, { tab: "versions" })}>Version {version?.number}</a>
      </Meta>
      {upstream.length > 0 && (
        <Meta icon={ArrowLeftToLine} label="Runs after">
          Upstream: <PipelineLinks names={upstream} />
          {waitingFor.length > 0 && ` (waiting for ${formatList(waitingFor)})`}
        </Meta>
      )}
      {downstream.length > 0 && (
        <Meta icon={ArrowRightFromLine} label="Starts">
          Downstream: <PipelineLinks names={downstream} />
        </Meta>
      )}
    </>
  );
}

const PipelineLinks = ({ names }: { names: string[] }) =>
  names.map((name, index) => (
    <Fragment key={name}>
      {index > 0 && ", "}
      <a href={urls.pipeline(name)} style={{ textDecoration: "underline" }}>
        {name}
      </a>
    </Fragment>
  ));
