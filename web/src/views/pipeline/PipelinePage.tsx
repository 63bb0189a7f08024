import { CirclePause, History, Info } from "lucide-preact";
import { useState } from "preact/hooks";
import { inNamespace } from "@/api/namespace";
import { useCan } from "@/api/queries";
import type { GetPipelineResponse } from "@/api/schema";
import { Button } from "@/components/Button";
import { Loaded, Message, Notice } from "@/components/Feedback";
import { Meta, Page, Tabs } from "@/components/Page";
import { PartitionTags } from "@/components/PartitionTags";
import { Tag } from "@/components/Status";
import { capitalize } from "@/lib/format";
import { urls, useRoute } from "@/lib/router";
import { RunList } from "@/views/runs/RunList";
import { BackfillDialog } from "./BackfillDialog";
import { BackfillsTab } from "./Backfills";
import { GridTab } from "./GridTab";
import { PauseSwitch } from "./PauseSwitch";
import { PipelineFacts } from "./PipelineFacts";
import { useDeployment } from "./queries";
import { RebuildButton } from "./RebuildButton";
import { parseRange, type Range } from "./ranges";
import { StartRunButton } from "./StartRunButton";
import { TrendsTab } from "./TrendsTab";
import { VersionsTab } from "./VersionsTab";

export function PipelinePage({ name }: { name: string }) {
  const { query } = useRoute();
  const deployment = useDeployment(name);
  const [backfillRange, setBackfillRange] = useState<Range>();
  const canBackfill = useCan("PipelineService/CreateBackfill");
  const pipeline = deployment.data?.pipeline;
  const openBackfill = () => setBackfillRange(parseRange(query.selected) ?? ["", ""]);
  return (
    <Page
      title={name}
      crumbs={[{ label: "Home", href: urls.home() }]}
      description={pipeline?.description}
      badges={
        <>
          {pipeline?.partitionCounts && <PartitionTags counts={pipeline.partitionCounts} />}
          {pipeline?.pausedBy && (
            <Tag tone="warning" icon={CirclePause}>
              Paused by {pipeline.pausedBy}
            </Tag>
          )}
        </>
      }
      meta={
        deployment.data ? (
          <PipelineFacts deployment={deployment.data} />
        ) : (
          deployment.data === null && <DeploymentHint />
        )
      }
      actions={
        pipeline && (
          <>
            <PauseSwitch pipeline={pipeline} />
            <span class="muted small" style={{ minWidth: "3.5em" }} aria-hidden>
              {pipeline.pausedBy ? "Paused" : "Active"}
            </span>
            {Boolean(pipeline.partitionCounts?.stale) && <RebuildButton pipeline={name} />}
            {pipeline.partitionName && canBackfill && (
              <Button icon={History} onClick={openBackfill}>
                Backfill
              </Button>
            )}
            <StartRunButton name={name} />
          </>
        )
      }
    >
      {pipeline?.errors?.map((error) => (
        <Notice key={error} tone="danger">
          <Message text={capitalize(error)} />
        </Notice>
      ))}
      <Loaded query={deployment}>
        {(data) => <PipelineTabs name={name} deployment={data} onBackfill={setBackfillRange} />}
      </Loaded>
      {pipeline && backfillRange && (
        <BackfillDialog
          pipeline={pipeline}
          versions={deployment.data?.versions ?? []}
          range={backfillRange}
          onClose={() => setBackfillRange(undefined)}
        />
      )}
    </Page>
  );
}

function DeploymentHint() {
  const hasCluster = useCan("PipelineService/GetPipeline");
  return (
    <Meta icon={Info} label="Deployment">
      Not deployed. For schedules, backfills and a Run button,{" "}
      {!hasCluster && <Message text="start a cluster with `dagmar dev` and " />}
      use <code>{inNamespace("dagmar deploy FILE")}</code>.
    </Meta>
  );
}

interface PipelineTabsProps {
  name: string;
  deployment: GetPipelineResponse | null;
  onBackfill: (range: Range) => void;
}

function PipelineTabs({ name, deployment, onBackfill }: PipelineTabsProps) {
  const { query } = useRoute();
  const { pipeline, backfills, versions } = deployment ?? {};
  const tab = (id: string, count?: number) => ({
    id,
    label: capitalize(id),
    href: urls.pipeline(name, { tab: id === "grid" ? undefined : id }),
    count,
  });
  const tabs = [tab("grid"), tab("trends"), tab("runs")];
  if (pipeline?.partitionName) tabs.push(tab("backfills", backfills?.length));
  if (pipeline) tabs.push(tab("versions", versions?.length));
  const current = tabs.find(({ id }) => id === query.tab)?.id ?? "grid";
  return (
    <>
      <Tabs label="Pipeline" tabs={tabs} current={current} />
      {current === "grid" && (
        <GridTab name={name} deployment={deployment} onBackfill={onBackfill} />
      )}
      {current === "trends" && <TrendsTab name={name} />}
      {current === "runs" && <RunList pipeline={name} />}
      {current === "backfills" && (
        <BackfillsTab backfills={backfills} isHeld={!!pipeline?.pausedBy} />
      )}
      {current === "versions" && deployment && <VersionsTab deployment={deployment} />}
    </>
  );
}
