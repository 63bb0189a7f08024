import { useCall } from "@/api/queries";
import type { ListPipelineOverviewsResponse } from "@/api/schema";
import { lazy } from "@/components/lazy";
import { Card } from "@/components/Page";
import { RebuildButton } from "@/views/pipeline/RebuildButton";
import type { PipelineGraphProps } from "./PipelineGraph";

/** A larger graph would be unreadable, and slow to poll. */
const MAX_PIPELINES = 200;

const PipelineGraph = lazy<PipelineGraphProps>(
  async () => (await import("./PipelineGraph")).PipelineGraph,
);

interface Props {
  /** The page of pipelines that Home lists. */
  page: ListPipelineOverviewsResponse;
  isSearch: boolean;
}

/** The deployed pipelines that depend on each other. It shows nothing if there are none. */
export function Dependencies({ page: { pipelines: listed = [], totalSize = 0 }, isSearch }: Props) {
  const isPartial = isSearch || totalSize > MAX_PIPELINES;
  const needsOtherPages = !isPartial && totalSize > listed.length;
  const all = useCall(
    "PipelineService/ListPipelines",
    {},
    { enabled: needsOtherPages, poll: true },
  );
  const pipelines = needsOtherPages
    ? (all.data?.pipelines ?? [])
    : listed.flatMap(({ deployment }) => deployment ?? []);
  const hasReferences = pipelines.some(
    ({ referencedPipelines, referencedAliases }) => referencedPipelines || referencedAliases,
  );
  if (!hasReferences && !pipelines.some(({ upstream }) => upstream?.length)) return null;

  const hasStale = pipelines.some(({ partitionCounts }) => partitionCounts?.stale);
  const notes = [
    isPartial && "of the pipelines listed below",
    hasReferences && "dashed arrows are references to an alias or to the latest success",
  ];
  return (
    <Card
      title="Dependencies"
      note={notes.filter(Boolean).join("; ")}
      actions={hasStale && <RebuildButton small />}
      flush
    >
      <PipelineGraph pipelines={pipelines} isPartial={isPartial} />
    </Card>
  );
}
