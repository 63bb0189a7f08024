// One page of the list of runs.

import { call } from "@/api/client";
import type { ListRunsRequest, NamedValue, RunSummary } from "@/api/schema";
import { periodOf } from "@/lib/partitions";

const PAGE_SIZE = 50;
/** A request examines a limited number of runs, so a rare match can take several. */
const MAX_REQUESTS = 10;

export interface Row {
  run: RunSummary;
  parameters: NamedValue[];
  /** How many of the first parameters differ between the listed runs of the pipeline. */
  varyingCount?: number;
}

export interface RowPage {
  rows: Row[];
  /** The token of the page with older runs. */
  next?: string;
}

export async function loadRows(request: ListRunsRequest, signal: AbortSignal): Promise<RowPage> {
  const rows: Row[] = [];
  let { pageToken } = request;
  for (let count = 0; count < MAX_REQUESTS && rows.length < PAGE_SIZE; count++) {
    const paging = { pageToken, pageSize: PAGE_SIZE - rows.length };
    const {
      runs = [],
      parameters,
      nextPageToken,
    } = await call(
      "RunService/ListRuns",
      { ...request, ...paging, includeParameters: true },
      signal,
    );
    for (const run of runs) {
      const values = parameters?.[run.runId ?? ""]?.values ?? [];
      rows.push({ run, parameters: withoutBounds(values, run.partition) });
    }
    pageToken = nextPageToken;
    if (!pageToken) break;
  }
  return { rows: varyingFirst(rows), next: pageToken };
}

/** The partition `day` implies the parameters `day_start` and `day_end`. */
export function withoutBounds(parameters: NamedValue[], partition?: string): NamedValue[] {
  const key =
    partition && parameters.find(({ json }) => json === JSON.stringify(periodOf(partition)))?.name;
  return parameters.filter(
    ({ name }) => !key || (name !== `${key}_start` && name !== `${key}_end`),
  );
}

/** Puts the parameters first that tell a run from the others of its pipeline. */
export function varyingFirst(rows: Row[]): Row[] {
  return rows.map(({ run, parameters }) => {
    const others = rows.flatMap((row) => (row.run.pipeline === run.pipeline ? row.parameters : []));
    const varying = parameters.filter(({ name, json }) =>
      others.some((it) => it.name === name && it.json !== json),
    );
    const constant = parameters.filter((it) => !varying.includes(it));
    return { run, parameters: [...varying, ...constant], varyingCount: varying.length };
  });
}
