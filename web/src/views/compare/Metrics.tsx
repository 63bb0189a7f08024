import { useMemo } from "preact/hooks";
import { useLoad } from "@/api/queries";
import { Chart } from "@/components/chart";
import { ErrorNotice } from "@/components/Feedback";
import { Card } from "@/components/Page";
import { Pager, TableFooter } from "@/components/Table";
import { formatCount } from "@/lib/format";
import { usePage } from "@/lib/paging";
import { findMetric, isSeries, toPoints } from "@/views/metrics/series";
import { MAX_ATTEMPTS, MAX_POINTS, readAttempts } from "@/views/metrics/use-metrics";
import styles from "./Compare.module.css";
import { joinMetrics, type MetricRow } from "./metric-rows";
import { PairTable, Value } from "./PairTable";
import { loadPair, mapPair, phasesOf, type Runs, SIDES } from "./sides";
import { formatDelta, formatValues } from "./values";

const PAGE_SIZE = 10;

/** The last values of the metrics, and the curves of those on the current page. */
export function Metrics({ runs }: { runs: Runs }) {
  const { data, error } = useLoad(["compared metrics", phasesOf(runs)], (signal) =>
    loadPair(runs, ({ runId }) => readAttempts({ runId }, signal)),
  );
  const all = useMemo(
    () => (data ? joinMetrics(mapPair(data, (attempts) => attempts.slice(0, MAX_ATTEMPTS))) : []),
    [data],
  );
  const { rows, pager } = usePage("metrics", all, PAGE_SIZE);
  if (error) return <ErrorNotice error={error} />;
  if (rows.length === 0) return null;
  const curves = rows.filter(({ metrics }) => metrics.some((it) => it && isSeries(it)));
  return (
    <>
      <Card title="Metrics" note={formatCount(all.length)} flush>
        <PairTable label="Metrics of both runs" subject="Metric" runs={runs}>
          <tbody>
            {rows.map((row) => (
              <Row key={keyOf(row)} {...row} />
            ))}
          </tbody>
        </PairTable>
        <Pager {...pager} />
        {data?.some(({ length }) => length > MAX_ATTEMPTS) && (
          <TableFooter>Only the first {formatCount(MAX_ATTEMPTS)} steps were compared.</TableFooter>
        )}
      </Card>
      <div class={`columns ${styles.curves}`}>
        {curves.map((row) => (
          <Curves key={keyOf(row)} runs={runs} row={row} />
        ))}
      </div>
    </>
  );
}

const keyOf = ({ step, name }: MetricRow) => `${step} ${name}`;

function Row({ step, name, metrics, changedArguments }: MetricRow) {
  const values = mapPair(metrics, (metric) => metric?.lastJson);
  const [left, right] = formatValues(values);
  return (
    <tr>
      <th scope="row">
        <span class="name">{name}</span> <span class="muted">in {step}</span>
        {changedArguments.length > 0 && <div class="muted">{changedArguments.join(", ")}</div>}
      </th>
      <td>
        <Value text={left} exact={values[0]} />
      </td>
      <td>
        <div class="row">
          <span class={styles.metric}>
            <Value text={right} exact={values[1]} />
          </span>
          <span class="muted">{left === right ? "same" : formatDelta(values)}</span>
        </div>
      </td>
    </tr>
  );
}

function Curves({ runs, row: { step, name, metrics } }: { runs: Runs; row: MetricRow }) {
  const request = { path: step, includeSeries: true, maxPoints: MAX_POINTS };
  const runIds = mapPair(SIDES, (side) => metrics[side] && runs[side].runId);
  const { data, error } = useLoad(["compared series", phasesOf(runs), runIds, step], (signal) =>
    loadPair(runIds, async (runId) => (runId ? readAttempts({ ...request, runId }, signal) : [])),
  );
  if (error) return <ErrorNotice error={error} />;
  const series = SIDES.map((side) => ({
    label: runs[side].runId ?? "",
    // Otherwise it would hide an equal curve below it.
    dashed: side === 1,
    points: toPoints(findMetric(data?.[side][0] ?? {}, name) ?? {}),
  }));
  // Several values can be at one position, or not be numbers.
  const hasCurve = series.some(({ points }) => points.filter(([, y]) => y !== null).length > 1);
  return hasCurve ? <Chart title={`${name} in ${step}`} xLabel="step" series={series} /> : null;
}
