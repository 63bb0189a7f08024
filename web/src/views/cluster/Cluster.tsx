import { FingerprintPattern, Package } from "lucide-preact";
import { useCall } from "@/api/queries";
import { Meta, Page } from "@/components/Page";
import { useRoute } from "@/lib/router";
import { Coordinators } from "./Coordinators";
import { Pools } from "./Pools";
import { Queue } from "./Queue";
import { Quota } from "./Quota";
import { Tiles } from "./Tiles";
import { Workers } from "./Workers";

const WORKERS_PER_PAGE = 50;
const QUEUE_GROUPS = 20;

/** Query parameters, all for the table of workers: search, show, page. */
export function Cluster() {
  const { search, show, page } = useRoute().query;
  const status = useCall("ClusterService/GetStatus", {}, { poll: true }).data;
  const workers = useCall(
    "WorkerAdminService/ListWorkers",
    {
      namePrefix: search,
      onlyUnavailable: show === "unavailable",
      pageToken: page,
      pageSize: WORKERS_PER_PAGE,
      includeUsage: true,
    },
    { poll: true, keepPrevious: true },
  );
  const queue = useCall("WorkerAdminService/GetQueue", { pageSize: QUEUE_GROUPS }, { poll: true });
  const meta = status && (
    <>
      <Meta icon={Package} label="Version">
        Dagmar {status.version}
      </Meta>
      <Meta icon={FingerprintPattern} label="Cluster id">
        {status.clusterId}
      </Meta>
    </>
  );
  return (
    <Page title="Cluster" meta={meta}>
      <Tiles status={status} workers={workers.data?.totals} queue={queue.data} />
      <Quota />
      <div class="columns">
        <div class="stack">
          <Queue query={queue} />
          <Pools />
        </div>
        <Coordinators />
      </div>
      <Workers query={workers} />
    </Page>
  );
}
