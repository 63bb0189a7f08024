// Reads of a run that several views share.

import { stream } from "./client";
import { useLoad } from "./queries";
import type { RunRecord, RunSummary } from "./schema";

/** The parameters and the context of a run, without its graph and its steps. */
export function useRunRecord({ runId, generation, status }: RunSummary) {
  const load = async (signal: AbortSignal): Promise<RunRecord> => {
    for await (const { record } of stream("RunService/GetRun", { runId }, signal)) {
      if (record) return record;
    }
    return {};
  };
  return useLoad(["run record", runId, generation, status], load);
}
