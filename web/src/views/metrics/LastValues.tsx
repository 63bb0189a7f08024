import { useLiveRun } from "@/api/live-run";
import type { AttemptMetrics } from "@/api/schema";
import { Card } from "@/components/Page";
import { StatusIcon } from "@/components/Status";
import { Pager, Table } from "@/components/Table";
import { classes } from "@/lib/classes";
import { formatJson, plural } from "@/lib/format";
import { usePage } from "@/lib/paging";
import { urls } from "@/lib/router";
import { stateOf } from "@/lib/states";
import styles from "./Metrics.module.css";
import { findMetric, metricNames, varyingArguments } from "./series";

const PAGE_SIZE = 20;
const MAX_COLUMNS = 50;

export interface Stat {
  step: string;
  name: string;
  json: string;
}

/** Single values. Those of other steps than `path` link to their step. */
export function Tiles({ stats, path }: { stats: Stat[]; path: string }) {
  const { runId } = useLiveRun();
  const { rows, pager } = usePage("values", stats, 3 * PAGE_SIZE);
  return (
    <div>
      <dl class={styles.tiles}>
        {rows.map(({ step, name, json }) => (
          <div key={`${step} ${name}`}>
            <dt class="muted">{name}</dt>
            <dd class={classes("truncate", styles.value)} title={json}>
              {formatJson(json)}
            </dd>
            {step !== path && (
              <dd class={classes("truncate", styles.source)}>
                <a href={urls.step(runId, step, { tab: "metrics" })}>{step}</a>
              </dd>
            )}
          </div>
        ))}
      </dl>
      <Pager {...pager} />
    </div>
  );
}

/** The last values of the instances of one step, such as `each[*].fit`. */
export function InstanceTable({ id, attempts }: { id: string; attempts: AttemptMetrics[] }) {
  const { runId } = useLiveRun();
  const { rows, pager } = usePage(`offset.${id}`, attempts, PAGE_SIZE);
  const argumentNames = varyingArguments(attempts);
  const names = metricNames(attempts).slice(0, MAX_COLUMNS);
  const map = id.slice(0, id.indexOf("["));
  return (
    <Card
      title={id}
      note={`last values of ${plural(attempts.length, "item")}`}
      actions={
        <a class="small" href={urls.step(runId, map)}>
          Sort the items
        </a>
      }
      flush
    >
      <Table label={`Metrics of ${id}`}>
        <thead>
          <tr>
            <th scope="col">Step</th>
            {argumentNames.map((name) => (
              <th key={name} scope="col">
                {name}
              </th>
            ))}
            {names.map((name) => (
              <th key={name} scope="col" data-numeric>
                {name}
              </th>
            ))}
          </tr>
        </thead>
        <tbody>
          {rows.map((row) => (
            <tr key={row.step}>
              <th scope="row">
                <StatusIcon state={stateOf(row.status)} />{" "}
                <a class="name" href={urls.step(runId, row.step, { tab: "metrics" })}>
                  {row.step}
                </a>
              </th>
              {argumentNames.map((name) => (
                <Cell key={name} json={row.argumentsJson?.[name]} />
              ))}
              {names.map((name) => (
                <Cell key={name} json={findMetric(row, name)?.lastJson} isMetric />
              ))}
            </tr>
          ))}
        </tbody>
      </Table>
      <Pager {...pager} />
    </Card>
  );
}

const Cell = ({ json, isMetric }: { json?: string; isMetric?: boolean }) => (
  <td
    class={classes("truncate", styles.cell, !(isMetric && json) && "muted")}
    title={json}
    data-numeric={isMetric}
  >
    {json ? formatJson(json) : "–"}
  </td>
);
