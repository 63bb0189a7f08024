// Loads the rows of a timeline. The query parameter `rows.PATH` expands a composite or a frame, and
// says up to which row it is shown.

import { useLiveRun } from "@/api/live-run";
import { useCall } from "@/api/queries";
import type { GetTimelineResponse, StepKind, TimelineRow } from "@/api/schema";
import { fansOut } from "@/components/step-kinds";
import { parseTime } from "@/lib/format";
import { useRoute } from "@/lib/router";

/** A page for the top of a timeline, and the rows that "Show more" adds. */
export const PAGE_SIZE = 100;
/** An expanded row starts with fewer, which keeps the rows after it in sight. */
export const FIRST_NESTED_ROWS = 20;
/** Beyond this number, further rows replace the first ones. */
const MAX_ROWS = 500;

export const rowsParameter = (path: string) => (path ? `rows.${path}` : "rows");

export const useCriticalOnly = () => useRoute().query.critical === "only";

export type Rows = ReturnType<typeof useRows>;

/** The contents of the run (path ""), of a composite or of a frame. */
export function useRows(path: string, kind?: StepKind) {
  const { runId } = useLiveRun();
  const isCriticalOnly = useCriticalOnly();
  const requested = Number.parseInt(useRoute().query[rowsParameter(path)] ?? "", 10);
  const limit = requested > 0 ? requested : PAGE_SIZE;
  const offset = Math.max(0, limit - MAX_ROWS);
  const failedFirst = isCriticalOnly || fansOut(kind);
  const query = useCall(
    "DiagramService/GetTimeline",
    { runId, path, offset, pageSize: limit - offset, failedFirst },
    { follow: runId, keepPrevious: true },
  );
  const { rows = [], totalSize = 0 }: GetTimelineResponse = query.data ?? {};
  // Critical rows follow the failed ones, so there are no more after the first row that is neither.
  const last = rows.at(-1);
  const isExhausted = isCriticalOnly && !last?.isCritical && last?.status !== "NODE_STATUS_FAILED";
  return {
    path,
    query,
    limit,
    offset,
    loaded: rows,
    shown: isCriticalOnly ? criticalPath(rows) : rows,
    remaining: isExhausted ? 0 : Math.max(0, totalSize - limit),
  };
}

function criticalPath(rows: TimelineRow[]) {
  const time = (row: TimelineRow) => parseTime(row.startTime ?? row.readyTime) ?? 0;
  return rows.filter((row) => row.isCritical).sort((a, b) => time(a) - time(b));
}
