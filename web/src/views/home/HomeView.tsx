import { useCall, useSession } from "@/api/queries";
import { Loading } from "@/components/Feedback";
import { Page } from "@/components/Page";
import { useRoute } from "@/lib/router";
import { Attention } from "./Attention";
import { Dependencies } from "./Dependencies";
import { Pipelines } from "./Pipelines";
import { Welcome } from "./Welcome";

const PAGE_SIZE = 25;

/** What needs attention, and then all pipelines. Query parameters: search, page, attention. */
export function HomeView() {
  const source = useSession().data?.source;
  const isCluster = source === "RUN_SOURCE_CLUSTER";
  const { search, page } = useRoute().query;
  const overviews = useCall(
    "OverviewService/ListPipelineOverviews",
    { search, pageToken: page, pageSize: PAGE_SIZE },
    { poll: true, keepPrevious: true },
  );
  const { isSuccess, isPlaceholderData, data } = overviews;
  const isEmpty = isSuccess && !isPlaceholderData && !search && !data.totalSize;

  let content = (
    <>
      {source !== "RUN_SOURCE_BUNDLE" && <Attention />}
      {isCluster && data && <Dependencies page={data} isSearch={Boolean(search)} />}
      <Pipelines query={overviews} isCluster={isCluster} />
    </>
  );
  if (overviews.isPending) content = <Loading />;
  else if (isEmpty) content = <Welcome isCluster={isCluster} />;
  return <Page title="Home">{content}</Page>;
}
