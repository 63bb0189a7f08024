import { FingerprintPattern, Package } from "lucide-preact";
import { useCall } from "@/api/queries";
import { Meta, Page } from "@/components/Page";
import { Coordinators } from "./Coordinators";
import { Pools } from "./Pools";
import { Queue } from "./Queue";
import { Quota } from "./Quota";
import { Tiles } from "./Tiles";
import { Workers } from "./Workers";

export function Cluster() {
  const status = useCall("ClusterService/GetStatus", {}, { poll: true }).data;
  const workers = useCall("WorkerAdminService/ListWorkers", {}, { poll: true });
  const queue = useCall("WorkerAdminService/GetQueue", {}, { poll: true });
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
      <Tiles
        status={status}
        workers={workers.data && (workers.data.workers ?? [])}
        queue={queue.data && (queue.data.groups ?? [])}
      />
      <Quota />
      <Workers query={workers} />
      <div class="columns">
        <div class="stack">
          <Queue query={queue} />
          <Pools />
        </div>
        <Coordinators />
      </div>
    </Page>
  );
}
