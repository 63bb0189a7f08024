import { useAction } from "@/api/actions";
import type { Loadable } from "@/api/queries";
import type { CreateBackfillResponse, MissingResults, PartitionStatus } from "@/api/schema";
import { ErrorNotice, Loading, Message, Notice } from "@/components/Feedback";
import { toast } from "@/components/Toasts";
import { capitalize, formatCount, plural } from "@/lib/format";
import { groupBy } from "@/lib/group-by";
import { updateQuery } from "@/lib/router";
import { Checkbox } from "./Checkbox";
import styles from "./Forms.module.css";
import { describeRange, formatKey, parseRange } from "./ranges";

const MAX_NAMED_PARTITIONS = 4;

/** The action that starts a backfill and reports it. */
export const useCreateBackfill = (onStarted: () => void) =>
  useAction("PipelineService/CreateBackfill", {
    onSuccess: ({ backfill, warnings = [] }) => {
      if (warnings.length > 0) toast({ warnings });
      else toast(backfill ? `Started backfill ${backfill.id}` : "No partition needs to run");
      updateQuery({ selected: undefined });
      onStarted();
    },
  });

type DryRun = Loadable<CreateBackfillResponse>;

function listBuildable({ partitions = [], blocked = [] }: CreateBackfillResponse = {}) {
  const idOf = ({ pipeline, key, dimensionKey }: PartitionStatus) =>
    [pipeline, key, dimensionKey].join(" ");
  const blockedIds = new Set(blocked.map(idOf));
  return partitions.filter((partition) => !blockedIds.has(idOf(partition)));
}

/** Whether the plan on display is up to date, and has something to build. */
export const canStart = ({ data, isSuccess, isPlaceholderData, isFetching }: DryRun) =>
  isSuccess &&
  !isPlaceholderData &&
  !isFetching &&
  !data?.missingResults &&
  listBuildable(data).length > 0;

const nameOf = ({ key = "", dimensionKey }: PartitionStatus) =>
  [formatKey(key), dimensionKey].filter(Boolean).join("/");

function listNames(partitions: PartitionStatus[]): string {
  const names = partitions.slice(0, MAX_NAMED_PARTITIONS).map(nameOf).join(", ");
  const others = partitions.length - MAX_NAMED_PARTITIONS;
  return others > 0 ? `${names} and ${formatCount(others)} more` : names;
}

/** What a backfill would build in each pipeline. The warnings say what it cannot build, and why. */
export function BackfillPlan({ dryRun }: { dryRun: DryRun }) {
  if (dryRun.error) return <ErrorNotice error={dryRun.error} />;
  if (!dryRun.data) return <Loading />;
  const { partitions = [], warnings = [], outdated, missingResults } = dryRun.data;
  if (missingResults) return <MissingList missing={missingResults} />;
  const buildable = listBuildable(dryRun.data);
  const byPipeline = [...groupBy(buildable, ({ pipeline = "" }) => pipeline)];
  const order = byPipeline.length > 1 ? "in dependency order" : "oldest first";
  let headline = `${plural(buildable.length, "partition")} will run, ${order}.`;
  if (buildable.length === 0) headline = "Nothing can run yet.";
  if (partitions.length === 0 && !dryRun.data.leftOutCount) headline = "No partition matches.";
  return (
    <Notice tone={buildable.length > 0 && warnings.length === 0 ? "info" : "warning"}>
      <strong>{headline}</strong>
      <ol class={styles.plan} aria-label="Plan">
        {byPipeline.map(([name, planned]) => (
          <li key={name}>
            <span class="name">{name}</span>: {listNames(planned)}
          </li>
        ))}
      </ol>
      {outdated && (
        <p>
          Building the missing results leaves {plural(outdated.length, "other partition")} stale.
        </p>
      )}
      {warnings.map((warning) => (
        <p key={warning}>
          <Message text={capitalize(warning)} />
        </p>
      ))}
    </Notice>
  );
}

const MissingList = ({ missing }: { missing: MissingResults[] }) => (
  <Notice tone="warning">
    <strong>The plan needs results that do not exist.</strong>
    <ul class={styles.plan} aria-label="Missing results">
      {missing.map(({ pipeline, partitions, isAdopted }) => {
        const range = parseRange(partitions);
        return (
          <li key={`${pipeline} ${partitions} ${isAdopted}`}>
            <span class="name">{pipeline}</span> {range && describeRange(range)}:{" "}
            {isAdopted ? "adopted" : "removed"}
          </li>
        );
      })}
    </ul>
  </Notice>
);

interface ChoiceProps {
  checked: boolean;
  onChange: (checked: boolean) => void;
}

export const DownstreamChoice = (props: ChoiceProps) => (
  <Checkbox {...props}>Also rebuild what depends on these partitions</Checkbox>
);

/** It appears only once a plan lacks results. */
export function InputsChoice({ dryRun, ...props }: ChoiceProps & { dryRun: DryRun }) {
  if (!props.checked && !dryRun.data?.missingResults) return null;
  return <Checkbox {...props}>Also build the missing results</Checkbox>;
}
