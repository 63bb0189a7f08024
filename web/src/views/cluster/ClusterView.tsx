import { ServerOff } from "lucide-preact";
import { useSession } from "@/api/queries";
import { EmptyState } from "@/components/Feedback";
import { lazy } from "@/components/lazy";
import { Card, Page } from "@/components/Page";

const Cluster = lazy<object>(async () => (await import("./Cluster")).Cluster);

export function ClusterView() {
  if (useSession().data?.source === "RUN_SOURCE_CLUSTER") return <Cluster />;
  return (
    <Page title="Cluster">
      <Card flush>
        <EmptyState icon={ServerOff} title="There is no cluster">
          Local runs need no workers. To start a cluster on this machine, run{" "}
          <code>dagmar dev</code>.
        </EmptyState>
      </Card>
    </Page>
  );
}
