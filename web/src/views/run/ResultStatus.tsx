import { useLiveRun } from "@/api/live-run";
import { useCall, useCan } from "@/api/queries";
import type { GetResultStatusResponse, ResultProblem } from "@/api/schema";
import { Notice } from "@/components/Feedback";
import { urls } from "@/lib/router";

const MAX_STALE_RUNS = 30;

export function useResultStatus(): GetResultStatusResponse {
  const { runId } = useLiveRun();
  const method = "RunService/GetResultStatus";
  return useCall(method, { runId }, { enabled: useCan(method), poll: true }).data ?? {};
}

/** Whether the results of the run on display are bad, and which aliases point to them. */
export function ResultStatus() {
  const response = useResultStatus();
  const { problem, aliases = [] } = response;
  const aliasLine = aliases.length > 0 && (
    <p>Aliases of this run: {aliases.map(({ name }) => name).join(", ")}</p>
  );
  if (!problem) return aliasLine ? <Notice>{aliasLine}</Notice> : null;

  return (
    <Notice tone={problem.stale ? "warning" : "danger"}>
      <Cause {...problem} />
      <StaleRuns {...response} />
      {aliasLine}
    </Notice>
  );
}

/** Links to the run that has written the partition of the run on display since. */
export function ReplacedNotice() {
  const { replacingRunId } = useResultStatus();
  if (!replacingRunId) return null;
  return (
    <Notice>
      <p>
        This run has been replaced by <a href={urls.run(replacingRunId)}>{replacingRunId}</a>, so it
        cannot be retried.
      </p>
    </Notice>
  );
}

export const Cause = ({ stale, reason }: ResultProblem) => (
  <p>{stale ? `This run is stale: ${reason}.` : `The results of this run were ${reason}`}</p>
);

export function StaleRuns({ staleRuns = [], staleRunCount }: GetResultStatusResponse) {
  const shown = staleRuns.slice(0, MAX_STALE_RUNS);
  if (shown.length === 0) return null;

  const omitted = Number(staleRunCount) - shown.length;
  return (
    <p>
      Built from it:{" "}
      {shown.map(({ runId, generation }, index) => (
        <span key={`${runId} ${generation}`}>
          {index > 0 && ", "}
          <a href={urls.run(runId)}>{runId}</a>
        </span>
      ))}
      {omitted > 0 && ` and ${omitted} more`}
    </p>
  );
}
