import { History } from "lucide-preact";
import type { ComponentChildren } from "preact";
import { useCan } from "@/api/queries";
import type { GetPipelineResponse, PipelineSummary } from "@/api/schema";
import { Button } from "@/components/Button";
import { EmptyState, Loaded } from "@/components/Feedback";
import { Segmented } from "@/components/Form";
import { Card } from "@/components/Page";
import { plural } from "@/lib/format";
import { periodNoun } from "@/lib/partitions";
import { updateQuery, useRoute, withQuery } from "@/lib/router";
import { ActiveBackfills } from "./Backfills";
import { partitionColumn, periodColumns, runColumn } from "./columns";
import { Grid } from "./Grid";
import styles from "./Grid.module.css";
import { KeySelect } from "./KeySelect";
import { NoRuns } from "./NoRuns";
import { Paging, usePagedRuns } from "./Paging";
import { PartitionStrip } from "./PartitionStrip";
import { useDeployment } from "./queries";
import { Reasons } from "./Reasons";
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
  const { query } = useRoute();
  const page = useDeployment(name, query.partitions, query.key);
  const { partitions = [], spans = [], olderPartitions, newerPartitions } = page.data ?? {};
  const cells = partitions.map((partition) => partitionColumn(partition, period));
  // The response decides, because the previous one stays on display while another key loads.
  const keys = [...new Set(partitions.flatMap(({ dimensionKey }) => dimensionKey ?? []))].sort();
  const isByKey = keys.length > 1;
  const columns = isByKey ? periodColumns(partitions, period) : cells;
  const periods = columns.map(({ id }) => id);
  const selection = useSelection(periods);
  const canBackfill = useCan("PipelineService/CreateBackfill");
  const link = (range?: string) => range && withQuery({ partitions: range, selected: undefined });
  const count = plural(columns.length, periodNoun(period));
  return (
    <Card
      title="History"
      note={columns.length > 0 && [count, partitionTimeZone].filter(Boolean).join(" in ")}
      actions={
        <>
          {pipeline.dimensionName && (
            <div>
              <KeySelect
                pipeline={pipeline}
                value={query.key}
                onChange={(key) => updateQuery({ key })}
              />
            </div>
          )}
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
              {(olderPartitions || newerPartitions) && (
                <PartitionStrip spans={spans} shown={periods} />
              )}
              <Grid
                columns={columns}
                period={period}
                keys={isByKey ? keys : undefined}
                selection={canBackfill ? selection : undefined}
              />
              <Reasons partitions={cells} />
              {canBackfill && (
                <SelectionBar
                  selection={selection}
                  noun={isByKey ? periodNoun(period) : "partition"}
                  onBackfill={onBackfill}
                />
              )}
            </>
          )
        }
      </Loaded>
    </Card>
  );
}

interface SelectionBarProps {
  selection: Selection;
  /** What a column stands for. */
  noun: string;
  onBackfill: (range: Range) => void;
}

function SelectionBar({ selection: { selected, clear }, noun, onBackfill }: SelectionBarProps) {
  const [first, last] = [selected[0], selected.at(-1)];
  if (!first || !last) return null;
  return (
    <div class={styles.selection}>
      <span role="status">Selected {describeRange([first, last])}</span>
      <Button small variant="quiet" onClick={clear}>
        Clear
      </Button>
      <Button small variant="primary" icon={History} onClick={() => onBackfill([first, last])}>
        Backfill {plural(selected.length, noun)}
      </Button>
    </div>
  );
}
