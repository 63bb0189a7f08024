import { AlarmClock, CalendarRange, Tag as TagIcon } from "lucide-preact";
import type { ComponentChildren } from "preact";
import { useLiveRun } from "@/api/live-run";
import { useCall, useCan } from "@/api/queries";
import type { RunSummary } from "@/api/schema";
import { Message, Notice } from "@/components/Feedback";
import { Page, Tabs } from "@/components/Page";
import { StatusBadge, Tag } from "@/components/Status";
import { capitalize } from "@/lib/format";
import { urls, useRoute } from "@/lib/router";
import { hasEnded, isInterrupted, stateOf } from "@/lib/states";
import { ArtifactBrowser } from "@/views/artifacts/ArtifactBrowser";
import { LogViewer } from "@/views/logs/LogViewer";
import { Metrics } from "@/views/metrics/Metrics";
import { Deliveries } from "./Deliveries";
import { Explanations } from "./Explanations";
import { Failures } from "./Failures";
import { ReplacedNotice, ResultStatus, useResultStatus } from "./ResultStatus";
import { RunActions } from "./RunActions";
import { RunDetails } from "./RunDetails";
import { RunMeta } from "./RunMeta";
import { RunOverview } from "./RunOverview";
import { Timeline } from "./Timeline";

const OVERVIEW = { id: "overview", render: () => <RunOverview /> };

const TABS: { id: string; render: () => ComponentChildren }[] = [
  OVERVIEW,
  { id: "timeline", render: () => <Timeline path="" /> },
  { id: "logs", render: () => <LogViewer path="" /> },
  { id: "artifacts", render: () => <ArtifactBrowser step="" /> },
  { id: "metrics", render: () => <Metrics path="" /> },
  { id: "details", render: () => <RunDetails /> },
];

export function RunView() {
  const { runId, summary } = useLiveRun();
  const { query } = useRoute();
  const current = TABS.find(({ id }) => id === query.tab) ?? OVERVIEW;
  const tabs = TABS.map(({ id }) => ({
    id,
    label: capitalize(id),
    href: urls.run(runId, { tab: id === OVERVIEW.id ? undefined : id }),
  }));
  const { pipeline } = summary;
  const crumbs = [{ label: "Runs", href: urls.runs() }];
  if (pipeline) crumbs.push({ label: pipeline, href: urls.pipeline(pipeline) });
  return (
    <Page
      title={runId}
      crumbs={crumbs}
      badges={<Badges run={summary} />}
      meta={<RunMeta />}
      actions={<RunActions />}
      wide
    >
      <ReplacedNotice />
      <StopNotice run={summary} />
      <Failures compact={current !== OVERVIEW} />
      <Explanations path="" compact={current !== OVERVIEW} />
      <ResultStatus />
      <Deliveries />
      <Tabs label="Parts of the run" tabs={tabs} current={current.id} />
      {current.render()}
    </Page>
  );
}

function Badges({ run }: { run: RunSummary }) {
  const { runId, state, version, partition, tag } = run;
  return (
    <>
      <span class="row" role="status" aria-label="State of the run">
        <StatusBadge state={stateOf(state)} />
      </span>
      {!hasEnded(run) && <LateBadge runId={runId} />}
      {version ? <Tag title="Version of the pipeline">v{version}</Tag> : null}
      {partition && (
        <Tag icon={CalendarRange} title="Partition">
          {partition}
        </Tag>
      )}
      {tag && (
        <Tag tone="accent" icon={TagIcon} title="Tag">
          {tag}
        </Tag>
      )}
    </>
  );
}

function LateBadge({ runId }: { runId?: string }) {
  const method = "OverviewService/ListAttentionItems";
  const { items = [] } = useCall(method, {}, { enabled: useCan(method), poll: true }).data ?? {};
  const late = items.find(
    ({ kind, run }) => kind === "ATTENTION_KIND_LATE" && run?.runId === runId,
  );
  if (!late) return null;
  return (
    <Tag tone="warning" icon={AlarmClock}>
      {late.message}
    </Tag>
  );
}

/** Why a run has stopped, if that is not up to its steps. */
function StopNotice({ run }: { run: RunSummary }) {
  const { problem } = useResultStatus();
  if (isInterrupted(run)) {
    return (
      <Notice tone="warning">
        The process of this run exited before the run ended. Resuming continues where it stopped.
      </Notice>
    );
  }
  // `ResultStatus` gives this reason.
  const hasOwnNotice = problem && (!problem.stale || run.status === "RUN_STATUS_SUCCEEDED");
  if (!hasEnded(run) || !run.reason || hasOwnNotice) return null;
  return (
    <Notice tone={run.status === "RUN_STATUS_FAILED" ? "danger" : "info"}>
      <Message text={capitalize(run.reason)} />
    </Notice>
  );
}
