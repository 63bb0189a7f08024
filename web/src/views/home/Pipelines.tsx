import { SearchX } from "lucide-preact";
import type { Loadable } from "@/api/queries";
import type { ListPipelineOverviewsResponse, PipelineOverview } from "@/api/schema";
import { EmptyState, Loaded } from "@/components/Feedback";
import { SearchInput } from "@/components/Form";
import { Card } from "@/components/Page";
import { Table, TokenPager } from "@/components/Table";
import { formatCount, plural } from "@/lib/format";
import { updateQuery, urls, useRoute } from "@/lib/router";
import { PipelineRow } from "./PipelineRow";
import { SLOT_COUNT } from "./strip";

interface Props {
  query: Loadable<ListPipelineOverviewsResponse>;
  isCluster: boolean;
}

export function Pipelines({ query, isCluster }: Props) {
  const { search = "" } = useRoute().query;
  const { pipelines = [], nextPageToken, totalSize = 0 } = query.data ?? {};
  const searchInput = (
    <SearchInput
      label="Search pipelines"
      value={search}
      onChange={(search) => updateQuery({ search, page: undefined })}
    />
  );
  return (
    <Card
      title="Pipelines"
      note={totalSize > 0 && formatCount(totalSize)}
      actions={searchInput}
      flush
    >
      <Loaded query={query}>
        {() =>
          pipelines.length > 0 ? (
            <PipelineTable pipelines={pipelines} isCluster={isCluster} />
          ) : (
            <EmptyState icon={SearchX} title="No pipelines match">
              <a href={urls.home()}>Show all pipelines</a>, or{" "}
              <a href={urls.runs({ search })}>search the runs</a>.
            </EmptyState>
          )
        }
      </Loaded>
      <TokenPager next={nextPageToken} firstLabel="First page" nextLabel="Next page">
        {pipelines.length} of {plural(totalSize, "pipeline")}
      </TokenPager>
    </Card>
  );
}

function PipelineTable({
  pipelines,
  isCluster,
}: {
  pipelines: PipelineOverview[];
  isCluster: boolean;
}) {
  return (
    <Table label="Pipelines" stacked>
      <thead>
        <tr>
          <th scope="col">Pipeline</th>
          <th scope="col">Last {SLOT_COUNT} runs</th>
          <th scope="col">{isCluster ? "Status" : "Latest run"}</th>
          {isCluster && (
            <>
              <th scope="col">Triggers</th>
              <th scope="col">Active</th>
            </>
          )}
        </tr>
      </thead>
      <tbody>
        {pipelines.map((pipeline) => (
          <PipelineRow key={pipeline.name} pipeline={pipeline} isCluster={isCluster} />
        ))}
      </tbody>
    </Table>
  );
}
