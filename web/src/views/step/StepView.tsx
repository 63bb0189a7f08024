import { SearchX, Zap } from "lucide-preact";
import { isNotFound } from "@/api/client";
import { useLiveRun } from "@/api/live-run";
import { useCall } from "@/api/queries";
import type { AttemptRecord } from "@/api/schema";
import { EmptyState, Loaded } from "@/components/Feedback";
import { lazy } from "@/components/lazy";
import { Card, type Crumb, Page, Tabs } from "@/components/Page";
import { StatusBadge, Tag } from "@/components/Status";
import { formatCount, formatItemLabel } from "@/lib/format";
import { ancestorsOf, lastSegment } from "@/lib/paths";
import { urls, useRoute } from "@/lib/router";
import type { State } from "@/lib/states";
import { ArtifactBrowser } from "@/views/artifacts/ArtifactBrowser";
import { LogViewer } from "@/views/logs/LogViewer";
import { Metrics } from "@/views/metrics/Metrics";
import { Explanations } from "@/views/run/Explanations";
import { Items } from "@/views/run/Items";
import { PromoteButton } from "@/views/run/PromoteButton";
import { RetryButton } from "@/views/run/RetryButton";
import { RunningSteps } from "@/views/run/RunningSteps";
import { Timeline } from "@/views/run/Timeline";
import { useExplanations } from "@/views/run/use-explanations";
import { AttemptSwitcher } from "./Attempts";
import { Remarks } from "./Remarks";
import { StepMeta } from "./StepMeta";
import { StepSwitcher } from "./StepSwitcher";
import {
  attemptsOf,
  findAttempt,
  needsExplanation,
  type Step,
  TAB_LABELS,
  type TabId,
  tabsOf,
} from "./step";

const ITEMS_PER_PAGE = 50;

const Details = lazy(async () => (await import("./Details")).Details);
const Sources = lazy(async () => (await import("./Sources")).Sources);
const InputsAndOutputs = lazy(async () => (await import("./InputsAndOutputs")).InputsAndOutputs);

export function StepView({ path }: { path: string }) {
  const { runId } = useLiveRun();
  const query = useCall("StepService/GetStep", { runId, path }, { follow: runId });
  const heading = useHeading(path);
  if (query.data && !query.error) return <StepPage path={path} step={query.data} />;
  return (
    <Page {...heading} wide>
      {isNotFound(query.error) ? (
        <Card flush>
          <EmptyState icon={SearchX} title="This run has no such step">
            Go to the <a href={urls.run(runId)}>overview of the run</a>.
          </EmptyState>
        </Card>
      ) : (
        <Loaded query={query}>{() => null}</Loaded>
      )}
    </Page>
  );
}

/** An item is named with its map, since its index alone says little. */
function nameOf(path: string): string {
  const name = lastSegment(path);
  return name.startsWith("[") ? lastSegment(path.slice(0, -name.length)) + name : name;
}

function useHeading(path: string): { title: string; crumbs: Crumb[] } {
  const { runId, summary } = useLiveRun();
  const { pipeline } = summary;
  const crumbs = [
    ...(pipeline ? [{ label: pipeline, href: urls.pipeline(pipeline) }] : []),
    { label: runId, href: urls.run(runId) },
    ...ancestorsOf(path).map((outer) => ({ label: nameOf(outer), href: urls.step(runId, outer) })),
  ];
  return { title: nameOf(path), crumbs };
}

function StepPage({ path, step }: { path: string; step: Step }) {
  const { runId, stepState } = useLiveRun();
  const { query } = useRoute();
  const { row = {}, kind, description } = step;
  const state = stepState({ ...row, kind });
  const attempt = findAttempt(step, query.attempt);
  const tabIds = tabsOf(step);
  const tab = tabIds.find((id) => id === query.tab) ?? tabIds[0];
  const tabs = tabIds.map((id) => ({
    id,
    label: TAB_LABELS[id],
    href: urls.step(runId, path, { tab: id, attempt: query.attempt }),
  }));
  const badges = (
    <>
      <span class="row" role="status" aria-label="State of the step">
        {kind === "STEP_KIND_APPROVAL" ? (
          <ApprovalBadge path={path} otherwise={state} />
        ) : (
          <StatusBadge state={state} />
        )}
      </span>
      <ItemLabel path={path} />
      {row.cachedCount && state !== "cached" && (
        <Tag tone="cached" icon={Zap}>
          {formatCount(row.cachedCount)} cached
        </Tag>
      )}
    </>
  );
  const actions = (
    <>
      <StepSwitcher path={path} />
      {row.status === "NODE_STATUS_SUCCEEDED" && <PromoteButton step={path} />}
      <RetryButton step={path} hasFailed={state === "failed"} />
    </>
  );
  const meta = <StepMeta step={step} attempt={attempt} />;
  return (
    <Page {...useHeading(path)} {...{ badges, actions, meta, description }} wide>
      <Remarks step={step} />
      {needsExplanation(step, state) && <Explanations path={path} compact={tab === "artifacts"} />}
      {row.status === "NODE_STATUS_LEASED" && attempt && <RunningSteps path={path} />}
      <AttemptSwitcher path={path} attempts={attemptsOf(step)} current={attempt} />
      {tabs.length > 1 && <Tabs label="Parts of the step" tabs={tabs} current={tab} />}
      <Panel {...{ tab, path, step, attempt }} />
    </Page>
  );
}

/** The status of an approval step does not tell whether it waits for a person or for other steps. */
function ApprovalBadge({ path, otherwise }: { path: string; otherwise: State }) {
  const { approvals } = useExplanations(path);
  return <StatusBadge state={approvals.some((it) => it.path === path) ? "approval" : otherwise} />;
}

/** What the nearest item of a map around a step is for. */
function ItemLabel({ path }: { path: string }) {
  const { runId } = useLiveRun();
  const item = path.slice(0, path.lastIndexOf("]") + 1);
  const options = { enabled: item !== "" };
  const label = useCall("StepService/GetStep", { runId, path: item }, options).data?.row?.label;
  return label ? <Tag title={label}>{formatItemLabel(label)}</Tag> : null;
}

interface PanelProps {
  tab: TabId;
  path: string;
  step: Step;
  attempt?: AttemptRecord;
}

function Panel({ tab, path, step, attempt }: PanelProps) {
  const isLast = attempt === attemptsOf(step).at(-1);
  switch (tab) {
    case "items":
    case "calls":
      return <Items path={path} kind={step.kind} pageSize={ITEMS_PER_PAGE} />;
    case "timeline":
      return <Timeline path={path} />;
    case "logs": {
      const errorLine = isLast ? step.errorLine : undefined;
      return <LogViewer path={path} attempt={attempt?.number} errorLine={errorLine} />;
    }
    case "details":
      return <Details step={step} />;
    case "code":
      return <Sources step={step} />;
    case "data":
      return <InputsAndOutputs step={step} />;
    case "metrics": {
      const number = isLast ? undefined : attempt?.number;
      return <Metrics path={path} attempt={number} isTask={attempt !== undefined} />;
    }
    case "artifacts":
      return <ArtifactBrowser step={path} />;
  }
}
