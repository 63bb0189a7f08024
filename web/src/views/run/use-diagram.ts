import { ApiError, call } from "@/api/client";
import { useLiveRun } from "@/api/live-run";
import { useLoad } from "@/api/queries";
import { updateQuery, useRoute } from "@/lib/router";

/** The ids of the folded nodes, which are kept in the URL. */
export const useFolded = () => useRoute().query.folded?.split(",") ?? [];

export const setFolded = (ids: string[]) => updateQuery({ folded: ids.join(",") });

/** The graph of the run on display; null if the server refuses it as too large. */
export function useDiagram() {
  const { runId } = useLiveRun();
  const request = { runId, folded: useFolded() };
  const load = (signal: AbortSignal) =>
    call("DiagramService/GetDiagram", request, signal).catch((error) => {
      if (error instanceof ApiError && error.reason === "USAGE") return null;
      throw error;
    });
  return useLoad(["diagram", request], load, { follow: runId, keepPrevious: true });
}
