import { call } from "@/api/client";
import { useLoad } from "@/api/queries";
import { useRunRecord } from "@/api/runs";
import type { Cause } from "@/api/schema";
import { ErrorNotice, Loading, Notice } from "@/components/Feedback";
import { hasEnded } from "@/lib/states";
import { Images } from "./Images";
import { CodeChanges, OtherInputs, Parameters } from "./Inputs";
import { Metrics } from "./Metrics";
import { joinParameters } from "./parameters";
import { Steps } from "./Steps";
import { phasesOf, type Runs } from "./sides";
import { Verdict } from "./Verdict";

export function Comparison({ runs }: { runs: Runs }) {
  const request = { leftRunId: runs[0].runId, rightRunId: runs[1].runId };
  const { data: diff, error } = useLoad(["diff", phasesOf(runs)], (signal) =>
    call("RunService/DiffRuns", request, signal),
  );
  const [left, right] = [useRunRecord(runs[0]).data, useRunRecord(runs[1]).data];
  const parameters = left && right ? joinParameters([left, right]) : [];
  const isListedAsParameter = ({ kind, name }: Cause) =>
    kind === "CAUSE_KIND_PARAMETER" && parameters.some((row) => row.differs && row.name === name);
  const causes = diff?.causes ?? [];
  return (
    <>
      <Caveats runs={runs} />
      {diff && <Verdict runs={runs} diff={diff} />}
      {!diff && (error ? <ErrorNotice error={error} /> : <Loading />)}
      <CodeChanges causes={causes.filter(({ textDiff }) => textDiff)} />
      <Parameters runs={runs} parameters={parameters} />
      <OtherInputs
        runs={runs}
        causes={causes.filter((cause) => !cause.textDiff && !isListedAsParameter(cause))}
        omittedCount={diff?.omittedCauseCount}
      />
      <Metrics runs={runs} />
      <Images runs={runs} />
      {diff && <Steps runs={runs} diff={diff} />}
    </>
  );
}

function Caveats({ runs }: { runs: Runs }) {
  const unfinished = runs.filter((run) => !hasEnded(run));
  return (
    <>
      {runs[0].pipeline !== runs[1].pipeline && (
        <Notice>These are runs of different pipelines. Their steps are matched by name.</Notice>
      )}
      {unfinished.length > 0 && (
        <Notice>
          {unfinished.length > 1 ? "Neither run has" : `${unfinished[0]?.runId} has not`} ended, so
          this compares the results so far.
        </Notice>
      )}
    </>
  );
}
