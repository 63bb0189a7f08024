import { useLiveRun } from "@/api/live-run";
import { useCall } from "@/api/queries";

export const FEW_FAILURES = 4;

/** The failed steps of the run on display, without the composites that they have failed. */
export function useFailures(pageSize = FEW_FAILURES) {
  const { runId, summary } = useLiveRun();
  const enabled = Boolean(summary.counts?.failed);
  const { data, error } = useCall(
    "StepService/ListFailures",
    { runId, pageSize },
    { follow: runId, keepPrevious: true, enabled },
  );
  return { ...(enabled ? data : undefined), error: enabled ? error : undefined };
}
