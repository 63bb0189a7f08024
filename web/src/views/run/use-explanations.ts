import { useLiveRun } from "@/api/live-run";
import { useCall } from "@/api/queries";
import type { Explanation } from "@/api/schema";
import { hasEnded, isLive } from "@/lib/states";

/** Why the run on display (path "") or a step is in its state, apart from the open approvals. */
export function useExplanations(path: string) {
  const { runId, summary } = useLiveRun();
  // Of an ended run, only the steps that a retry has adopted are not shown elsewhere.
  const mayHaveMarks = Boolean(summary.generation) && !summary.counts?.failed;
  const isEndedRun = !path && hasEnded(summary);
  const enabled = !isEndedRun || mayHaveMarks;
  const query = useCall("RunService/ExplainRun", { runId, path }, { follow: runId, enabled });
  const all = (enabled && query.data?.explanations) || [];
  const isApproval = ({ awaitingApproval }: Explanation) => awaitingApproval && isLive(summary);
  return {
    error: enabled ? query.error : null,
    approvals: all.filter(isApproval),
    reasons: all.filter((item) => !isApproval(item) && (item.path || !isEndedRun)),
  };
}
