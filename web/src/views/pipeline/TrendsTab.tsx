import { ChartLine } from "lucide-preact";
import { stream } from "@/api/client";
import type { AttemptMetrics, RunSummary } from "@/api/schema";
import { Chart, ChartGrid } from "@/components/chart";
import { EmptyState, Loaded } from "@/components/Feedback";
import { Card } from "@/components/Page";
import { formatCount, formatDuration, plural } from "@/lib/format";
import { periodOf } from "@/lib/partitions";
import { navigate, urls } from "@/lib/router";
import { hasEnded } from "@/lib/states";
import { partitionColumn, runColumn, shortLabels } from "./columns";
import { Paging, usePagedRuns } from "./Paging";
import { useEachRun, useTimelinesOfRuns } from "./queries";
import { metricCharts, runDurations, stepDurations, summariseMetrics } from "./trends";

const MAX_STEP_LINES = 8;
const MAX_METRIC_CHARTS = 24;
const MAX_ATTEMPTS = 2000;

export function TrendsTab({ name }: { name: string }) {
  const { page, links } = usePagedRuns(name);
  const runs = page.data?.runs.filter(hasEnded) ?? [];
  // A backfill runs old partitions late.
  const isByPartition = runs.every(({ partition }) => partition);
  if (isByPartition)
    runs.sort((a, b) => Date.parse(periodOf(a.partition)) - Date.parse(periodOf(b.partition)));
  const summary = `${plural(runs.length, "ended run")} by ${isByPartition ? "partition" : "start time"}`;
  return (
    <>
      <div class="row">
        <p class="muted small" style={{ flex: 1 }}>
          {runs.length > 0 && `${summary}. Click a point to open its run.`}
        </p>
        <Paging {...links} />
      </div>
      <Loaded query={page}>
        {() =>
          runs.length > 0 ? (
            <Charts runs={runs} isByPartition={isByPartition} />
          ) : (
            <Card flush>
              <EmptyState icon={ChartLine} title="No trends yet">
                Durations and metrics appear here once a run has ended.
              </EmptyState>
            </Card>
          )
        }
      </Loaded>
    </>
  );
}

async function loadMetrics(runId: string, signal: AbortSignal) {
  const attempts: AttemptMetrics[] = [];
  for await (const response of stream("RunService/GetMetrics", { runId }, signal)) {
    attempts.push(...(response.attempts ?? []));
    if (attempts.length > MAX_ATTEMPTS) break;
  }
  const summaries = summariseMetrics(attempts.slice(0, MAX_ATTEMPTS));
  return { summaries, isTruncated: attempts.length > MAX_ATTEMPTS };
}

function Charts({ runs, isByPartition }: { runs: RunSummary[]; isByPartition: boolean }) {
  const timelines = useTimelinesOfRuns(runs);
  const metrics = useEachRun("metric summaries", runs, loadMetrics);
  const labels = shortLabels(
    runs.map((run) =>
      isByPartition ? partitionColumn({ key: periodOf(run.partition) }) : runColumn(run),
    ),
  );
  const axis = {
    xLabel: "run",
    formatX: (x: number) => labels[x] ?? "",
    onSelect: (x: number) => navigate(urls.run(runs[x]?.runId)),
  };
  const durationAxes = { ...axis, formatY: formatDuration, fromZero: true };
  const steps = stepDurations(runs.map(({ runId = "" }) => timelines.data?.get(runId)));
  return (
    <>
      <div class="columns" style={{ alignItems: "stretch" }}>
        <Chart
          title={
            runs.some((run) => run.generation)
              ? "Run duration, except retried runs"
              : "Run duration"
          }
          series={[runDurations(runs)]}
          {...durationAxes}
        />
        <Loaded query={timelines}>
          {() =>
            steps.length > 0 && (
              <Chart
                title={stepChartTitle(steps.map(({ label }) => label))}
                series={steps.slice(0, MAX_STEP_LINES)}
                {...durationAxes}
              />
            )
          }
        </Loaded>
      </div>
      <h2>Metrics</h2>
      <Loaded query={metrics}>
        {(byRun) => {
          const results = runs.map(({ runId = "" }) => byRun.get(runId));
          const charts = metricCharts(results.map((result) => result?.summaries));
          const remarks = [
            charts.length === 0 && "No step of these runs has recorded a numeric metric.",
            charts.length > MAX_METRIC_CHARTS &&
              `These are the first ${MAX_METRIC_CHARTS} of ${plural(charts.length, "metric")}.`,
            results.some((result) => result?.isTruncated) &&
              `Only the first ${formatCount(MAX_ATTEMPTS)} steps of each run are included.`,
          ].filter(Boolean);
          return (
            <>
              {remarks.length > 0 && <p class="muted small">{remarks.join(" ")}</p>}
              <ChartGrid>
                {charts.slice(0, MAX_METRIC_CHARTS).map(({ title, series }) => (
                  <Chart key={title} title={title} series={series} {...axis} />
                ))}
              </ChartGrid>
            </>
          );
        }}
      </Loaded>
    </>
  );
}

function stepChartTitle(steps: string[]): string {
  if (steps.length === 1) return `Duration of ${steps[0]}`;
  return steps.length > MAX_STEP_LINES ? `The ${MAX_STEP_LINES} slowest steps` : "Step durations";
}
