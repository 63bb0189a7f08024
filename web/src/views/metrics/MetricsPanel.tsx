import { ChartLine } from "lucide-preact";
import { useLiveRun } from "@/api/live-run";
import { inNamespace } from "@/api/namespace";
import { Chart, ChartGrid } from "@/components/chart";
import { EmptyState, Loaded, Message, Notice } from "@/components/Feedback";
import { Card } from "@/components/Page";
import { formatCount } from "@/lib/format";
import { isLive } from "@/lib/states";
import { InstanceTable, type Stat, Tiles } from "./LastValues";
import styles from "./Metrics.module.css";
import { groupByStep, MAX_CHARTS, MAX_LINES } from "./series";
import { UsageCharts, useUsageCurves } from "./UsageCharts";
import { type LoadedMetrics, MAX_ATTEMPTS, useMetrics } from "./use-metrics";

export interface MetricsProps {
  path: string;
  attempt?: number;
  /** Adds the curves of CPU and memory. */
  isTask?: boolean;
}

export function MetricsPanel({ path, attempt, isTask = false }: MetricsProps) {
  const query = useMetrics(path, attempt);
  const usage = useUsageCurves(path, attempt, isTask);
  return (
    <Loaded query={query}>
      {(metrics) => (
        <>
          {metrics.attempts.length > 0 && <Content {...metrics} path={path} />}
          {usage.length > 0 && <UsageCharts curves={usage} />}
          {metrics.attempts.length === 0 && usage.length === 0 && <Empty />}
        </>
      )}
    </Loaded>
  );
}

function Content(props: LoadedMetrics & { path: string }) {
  const { attempts, charts, hasAllAttempts, hasAllSeries, path } = props;
  const { runId } = useLiveRun();
  const groups = groupByStep(attempts);
  const isCharted = ({ step, name }: Stat) =>
    charts.some((chart) => chart.name === name && chart.steps.includes(step));
  const stats = groups
    .flatMap(([, instances]) => (instances.length === 1 ? instances : []))
    .flatMap(({ step = "", metrics = [] }) =>
      metrics.map(({ name = "", lastJson: json = "" }) => ({ step, name, json })),
    )
    .filter((stat) => !isCharted(stat));
  const unreadable = attempts.find(({ error }) => error);
  return (
    <div class="stack">
      {unreadable && (
        <Notice tone="warning">
          Values of {unreadable.step} may be missing: <Message text={unreadable.error ?? ""} />
        </Notice>
      )}
      {!(hasAllAttempts && hasAllSeries) && (
        <Notice>
          {!hasAllAttempts && `Only the first ${formatCount(MAX_ATTEMPTS)} steps are shown. `}
          {!hasAllSeries &&
            `At most ${MAX_CHARTS} charts are shown, with the first ${MAX_LINES} lines of each. `}
          Open a step for its curves, or run <code>{inNamespace(`dagmar metrics ${runId}`)}</code>{" "}
          for all values.
        </Notice>
      )}
      {stats.length > 0 && <Tiles stats={stats} path={path} />}
      {charts.length > 0 && (
        <div class={styles.charts}>
          <ChartGrid>
            {charts.map(({ name, steps, series }) => (
              <Chart
                key={name}
                title={steps.length === 1 && steps[0] !== path ? `${name} of ${steps[0]}` : name}
                series={series}
                xLabel="step"
              />
            ))}
          </ChartGrid>
        </div>
      )}
      {groups
        .filter(([, instances]) => instances.length > 1)
        .map(([id, instances]) => (
          <InstanceTable key={id} id={id} attempts={instances} />
        ))}
    </div>
  );
}

function Empty() {
  const { summary } = useLiveRun();
  return (
    <Card flush>
      <EmptyState icon={ChartLine} title={isLive(summary) ? "No metrics yet" : "No metrics"}>
        A step records them by appending lines such as <code>loss=0.4 step=2</code> to the file{" "}
        <code>$DAGMAR_METRICS</code>.
      </EmptyState>
    </Card>
  );
}
