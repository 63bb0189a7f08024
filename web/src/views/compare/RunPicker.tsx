import { GitCompareArrows, History } from "lucide-preact";
import { useCall } from "@/api/queries";
import type { RunSummary } from "@/api/schema";
import { Button } from "@/components/Button";
import { EmptyState, Loaded } from "@/components/Feedback";
import { SearchInput } from "@/components/Form";
import { Card } from "@/components/Page";
import { StatusIcon, Tag } from "@/components/Status";
import { Table, TableFooter } from "@/components/Table";
import { RunDuration, Time } from "@/components/Time";
import { parseTime } from "@/lib/format";
import { updateQuery, urls, useRoute } from "@/lib/router";
import { startedAt, stateOf } from "@/lib/states";

const PAGE_SIZE = 25;

const startOf = (run: RunSummary) => parseTime(startedAt(run)) ?? 0;

/** The query parameter `as` is the side of the chosen run, `a` or `b`. By default A is the older. */
export function RunPicker({ run }: { run: RunSummary }) {
  const { search = "", as: side } = useRoute().query;
  const compareUrl = (other: RunSummary) => {
    const isBaseline = side ? side === "a" : startOf(other) <= startOf(run);
    return isBaseline ? urls.compare(other.runId, run.runId) : urls.compare(run.runId, other.runId);
  };
  const request = { search, pageSize: PAGE_SIZE };
  const options = { keepPrevious: true };
  const related = useCall("RunService/ListRuns", { ...request, pipeline: run.pipeline }, options);
  const all = useCall("RunService/ListRuns", request, options);
  const searchInput = (
    <SearchInput
      label="Search runs"
      value={search}
      onChange={(it) => updateQuery({ search: it })}
    />
  );
  return (
    <>
      <Suggestion run={run} compareUrl={compareUrl} />
      <Card title="Choose a run" actions={searchInput} flush>
        <Loaded query={related}>
          {({ runs = [], nextPageToken }) => {
            const others = all.data?.runs?.filter(({ pipeline }) => pipeline !== run.pipeline);
            const choices = [...runs, ...(others ?? [])].filter(({ runId }) => runId !== run.runId);
            if (choices.length === 0) return <NoChoices search={search} />;
            return (
              <>
                <Choices runs={choices} compareUrl={compareUrl} />
                {(nextPageToken || all.data?.nextPageToken) && (
                  <TableFooter>Search to find older runs.</TableFooter>
                )}
              </>
            );
          }}
        </Loaded>
      </Card>
    </>
  );
}

type CompareUrl = (other: RunSummary) => string;

function Suggestion({ run, compareUrl }: { run: RunSummary; compareUrl: CompareUrl }) {
  const earlier = useCall("RunService/ListRuns", {
    pipeline: run.pipeline,
    statuses: ["RUN_STATUS_SUCCEEDED"],
    until: startedAt(run),
    pageSize: 2,
  });
  const previous = earlier.data?.runs?.find(({ runId }) => runId !== run.runId);
  if (!previous) return null;
  return (
    <Card
      tone="accent"
      icon={History}
      title={`The previous successful run is ${previous.runId}`}
      note={<Time time={startedAt(previous)} />}
      actions={
        <Button variant="primary" href={compareUrl(previous)}>
          Compare with it
        </Button>
      }
    />
  );
}

const NoChoices = ({ search }: { search: string }) => (
  <EmptyState icon={GitCompareArrows} title={search ? "No runs match" : "There is no other run"}>
    {search ? "Search by name, pipeline, tag or partition." : "Run the pipeline again to compare."}
  </EmptyState>
);

function Choices({ runs, compareUrl }: { runs: RunSummary[]; compareUrl: CompareUrl }) {
  return (
    <Table label="Runs to compare with">
      <thead>
        <tr>
          <th scope="col">Run</th>
          <th scope="col" class="wide-only">
            Pipeline
          </th>
          <th scope="col">Started</th>
          <th scope="col" class="wide-only" data-numeric>
            Duration
          </th>
        </tr>
      </thead>
      <tbody>
        {runs.map((run) => (
          <tr key={run.runId}>
            <th scope="row">
              <span class="row">
                <StatusIcon state={stateOf(run.state)} />
                <a class="name" href={compareUrl(run)}>
                  {run.runId}
                </a>
                {run.tag && <Tag>{run.tag}</Tag>}
              </span>
            </th>
            <td class="wide-only">{run.pipeline}</td>
            <td class="muted">
              <Time time={startedAt(run)} />
            </td>
            <td class="wide-only muted" data-numeric>
              <RunDuration run={run} />
            </td>
          </tr>
        ))}
      </tbody>
    </Table>
  );
}
