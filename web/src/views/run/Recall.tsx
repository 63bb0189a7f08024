import { useLiveRun } from "@/api/live-run";
import { useCall, useCan } from "@/api/queries";
import type { GetRecallResponse } from "@/api/schema";
import { Notice } from "@/components/Feedback";
import { urls } from "@/lib/router";

const MAX_STALE_RUNS = 10;

/** Whether the results of the run on display are bad, and which aliases point to them. */
export function Recall() {
  const { runId } = useLiveRun();
  const method = "RunService/GetRecall";
  const response = useCall(method, { runId }, { enabled: useCan(method), poll: true }).data ?? {};
  const { recall, aliases = [] } = response;
  const aliasLine = aliases.length > 0 && (
    <p>Aliases of this run: {aliases.map(({ name }) => name).join(", ")}</p>
  );
  if (!recall) return aliasLine ? <Notice>{aliasLine}</Notice> : null;

  // The reason is gone once the invalidated run has been removed.
  const cause = recall.reason ? ` by ${recall.user}: ${recall.reason}` : ".";
  return (
    <Notice tone={recall.stale ? "warning" : "danger"}>
      {recall.stale ? (
        <p>
          This run is stale. It was built from{" "}
          <a href={urls.run(recall.invalidatedRunId)}>{recall.invalidatedRunId}</a>, which was
          invalidated{cause}
        </p>
      ) : (
        <p>The results of this run were invalidated{cause}</p>
      )}
      <StaleRuns {...response} />
      {aliasLine}
    </Notice>
  );
}

function StaleRuns({ staleRuns = [], staleRunCount }: GetRecallResponse) {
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
