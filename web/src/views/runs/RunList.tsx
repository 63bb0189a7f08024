import { ListChecks, SearchX } from "lucide-preact";
import { inNamespace } from "@/api/namespace";
import { useLoad } from "@/api/queries";
import { EmptyState, Loaded } from "@/components/Feedback";
import { Card } from "@/components/Page";
import { TokenPager } from "@/components/Table";
import { plural } from "@/lib/format";
import { useRoute } from "@/lib/router";
import { CompareBar } from "./CompareBar";
import { FilterBar } from "./FilterBar";
import { hasFilters, toRequest } from "./filters";
import { RunTable } from "./RunTable";
import { loadRows } from "./rows";

/** The runs of all pipelines or of one. Query parameters: the filters, page, selected. */
export function RunList({ pipeline }: { pipeline?: string }) {
  const { query } = useRoute();
  const request = {
    ...toRequest({ ...query, pipeline: pipeline ?? query.pipeline }),
    pageToken: query.page,
  };
  const page = useLoad(["runs", request], (signal) => loadRows(request, signal), {
    poll: true,
    keepPrevious: true,
  });
  const listed = page.data?.rows.map(({ run }) => run) ?? [];
  return (
    <div class="stack">
      <FilterBar pipeline={pipeline} listed={listed} />
      <Card flush>
        <Loaded query={page}>
          {({ rows, next }) =>
            rows.length > 0 ? (
              <RunTable rows={rows} hasPipeline={!pipeline} />
            ) : (
              <NoRuns hasOlder={Boolean(next)} />
            )
          }
        </Loaded>
        <TokenPager next={page.data?.next} firstLabel="Newest runs" nextLabel="Older runs">
          {plural(listed.length, "run")} on this page
        </TokenPager>
      </Card>
      <CompareBar listed={listed} />
    </div>
  );
}

function NoRuns({ hasOlder }: { hasOlder: boolean }) {
  const { query } = useRoute();
  if (hasOlder) {
    return (
      <EmptyState icon={SearchX} title="No matches so far">
        Older runs have not been searched yet.
      </EmptyState>
    );
  }
  if (query.page) return <EmptyState icon={SearchX} title="No older runs" />;
  if (hasFilters(query)) {
    return (
      <EmptyState icon={SearchX} title="No runs match these filters">
        The search finds a part of a run's name, pipeline, tag or partition, and parameters such as{" "}
        <code>rate=0.1</code>.
      </EmptyState>
    );
  }
  return (
    <EmptyState icon={ListChecks} title="No runs yet">
      To start one, run <code>{inNamespace("dagmar run FILE")}</code>.
    </EmptyState>
  );
}
