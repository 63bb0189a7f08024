// The filters of the list of runs, which are query parameters.

import type { ListRunsRequest, RunState } from "@/api/schema";
import { type Route, updateQuery } from "@/lib/router";
import { stateOf } from "@/lib/states";
import { parseSearch } from "./search";

const NAMES = ["search", "state", "pipeline", "tag", "since", "until"] as const;

export type Filters = Partial<Record<(typeof NAMES)[number], string>>;

export const RUN_STATES: RunState[] = [
  "RUN_STATE_RUNNING",
  "RUN_STATE_QUEUED",
  "RUN_STATE_AWAITING_APPROVAL",
  "RUN_STATE_PAUSED",
  "RUN_STATE_INTERRUPTED",
  "RUN_STATE_SUCCEEDED",
  "RUN_STATE_FAILED",
  "RUN_STATE_CANCELLED",
];

export const hasFilters = (query: Route["query"]) => NAMES.some((name) => query[name]);

export const setFilters = (changes: Filters) => updateQuery({ ...changes, page: undefined });

export const clearFilters = () => setFilters(Object.fromEntries(NAMES.map((name) => [name, ""])));

/** Local midnight at the start of a day such as `2026-12-22`, or some days later. */
function midnight(day: string | undefined, offsetDays: number): string | undefined {
  const time = new Date(`${day}T00:00`);
  time.setDate(time.getDate() + offsetDays);
  return Number.isNaN(time.getTime()) ? undefined : time.toISOString();
}

export function toRequest({
  search = "",
  state,
  pipeline,
  tag,
  since,
  until,
}: Filters): ListRunsRequest {
  const { text, parameters } = parseSearch(search);
  return {
    search: text,
    parameters,
    states: RUN_STATES.filter((it) => stateOf(it) === state),
    pipeline,
    tag,
    since: midnight(since, 0),
    until: midnight(until, 1),
  };
}
