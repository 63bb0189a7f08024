import { History } from "lucide-preact";
import type { ComponentChildren } from "preact";
import { useCan } from "@/api/queries";
import type { GetPipelineResponse, PipelineSummary } from "@/api/schema";
import { Button } from "@/components/Button";
import { EmptyState, Loaded } from "@/components/Feedback";
import { Segmented } from "@/components/Form";
import { Card } from "@/components/Page";
import { TableFooter } from "@/components/Table";
import { plural } from "@/lib/format";
import { updateQuery, useRoute, withQuery } from "@/lib/router";
import { describeTriggers, formatList } from "@/lib/triggers";
import { ActiveBackfills } from "./Backfills";
import { type Column, partitionColumn, runColumn } from "./columns";
import { Grid } from "./Grid";
import styles from "./Grid.module.css";
import { NoRuns } from "./NoRuns";
import { Paging, usePagedRuns } from "./Paging";
import { useDeployment } from "./queries";
import { describeRange, type Range } from "./ranges";
import { type Selection, useSelection } from "./use-selection";

const COLUMN_KINDS = [
  ["partitions", "Partitions"],
  ["runs", "Runs"],
] as const;

interface Props {
  name: string;
  deployment: GetPipelineResponse | null;
  onBackfill: (range: Range) => void;
}

export function GridTab({ name, deployment, onBackfill }: Props) {
  const { query } = useRoute();
  const pipeline = deployment?.pipeline;
  if (!pipeline?.partitionName) return <RunGrid name={name} />;
  const kind = query.by === "runs" ? "runs" : "partitions";
  const kindSwitch = (
    <Segmented
      label="Columns"
      options={COLUMN_KINDS}
      value={kind}
      onChange={(by) => updateQuery({ by: by === "runs" ? by : undefined, selected: undefined })}
    />
  );
  return (
    <>
      <ActiveBackfills backfills={deployment?.backfills} isHeld={!!pipeline.pausedBy} />
      {kind === "runs" ? (
        <RunGrid name={name} controls={kindSwitch} />
      ) : (
        <PartitionGrid pipeline={pipeline} controls={kindSwitch} onBackfill={onBackfill} />
      )}
    </>
  );
}

function RunGrid({ name, controls }: { name: string; controls?: ComponentChildren }) {
  const { page, links } = usePagedRuns(name);
  const count = page.data?.runs.length;
  return (
    <Card
      title="History"
      note={count ? `${plural(count, "run")}, newest on the right` : undefined}
      actions={
        <>
          {controls}
          <Paging {...links} />
        </>
      }
      flush
    >
      <Loaded query={page}>
        {({ runs }) =>
          runs.length > 0 ? <Grid columns={runs.map(runColumn)} /> : <NoRuns name={name} />
        }
      </Loaded>
    </Card>
  );
}

interface PartitionGridProps {
  pipeline: PipelineSummary;
  controls: ComponentChildren;
  onBackfill: (range: Range) => void;
}

function PartitionGrid({ pipeline, controls, onBackfill }: PartitionGridProps) {
  const { name = "", partitionPeriod: period, partitionTimeZone } = pipeline;
  const page = useDeployment(name, useRoute().query.partitions);
  const { partitions = [], olderPartitions, newerPartitions } = page.data ?? {};
  const columns = partitions.map((partition) => {
    const column = partitionColumn(partition, period);
    if (column.state !== "missing") return column;
    return { ...column, remark: `trigger: ${describeTriggers(pipeline)}` };
  });
  const selection = useSelection(columns.map(({ id }) => id));
  const canBackfill = useCan("PipelineService/CreateBackfill");
  const link = (range?: string) => range && withQuery({ partitions: range, selected: undefined });
  const count = plural(columns.length, period ?? "partition");
  return (
    <Card
      title="History"
      note={columns.length > 0 && [count, partitionTimeZone].filter(Boolean).join(" in ")}
      actions={
        <>
          {controls}
          <Paging older={link(olderPartitions)} newer={link(newerPartitions)} />
        </>
      }
      flush
    >
      <Loaded query={page}>
        {() =>
          columns.length === 0 ? (
            <EmptyState icon={History} title="No partitions yet">
              The first one is {pipeline.firstPartition}.
            </EmptyState>
          ) : (
            <>
              <Grid
                columns={columns}
                period={period}
                selection={canBackfill ? selection : undefined}
              />
              <Waits columns={columns} />
              {canBackfill && <SelectionBar selection={selection} onBackfill={onBackfill} />}
            </>
          )
        }
      </Loaded>
    </Card>
  );
}

const MAX_NAMED_PARTITIONS = 3;

/** Says what partitions wait for, also to those who cannot hover over them. */
function Waits({ columns }: { columns: Column[] }) {
  const waiting = columns.filter(({ state, remark }) => state === "waiting" && remark);
  return [...new Set(waiting.map(({ remark }) => remark))].map((remark) => {
    const titles = waiting.filter((it) => it.remark === remark).map(({ title }) => title);
    const named =
      titles.length > MAX_NAMED_PARTITIONS
        ? plural(titles.length, "partition")
        : formatList(titles);
    return (
      <TableFooter key={remark}>
        {titles.length > 1 ? `Each of ${named}` : named} {remark}.
      </TableFooter>
    );
  });
}

interface SelectionBarProps {
  selection: Selection;
  onBackfill: (range: Range) => void;
}

function SelectionBar({ selection: { selected, clear }, onBackfill }: SelectionBarProps) {
  const [first, last] = [selected[0], selected.at(-1)];
  if (!first || !last) return null;
  return (
    <div class={styles.selection}>
      <span role="status">Selected {describeRange([first, last])}</span>
      <Button small variant="quiet" onClick={clear}>
        Clear
      </Button>
      <Button small variant="primary" icon={History} onClick={() => onBackfill([first, last])}>
        Backfill {plural(selected.length, "partition")}
      </Button>
    </div>
  );
}
