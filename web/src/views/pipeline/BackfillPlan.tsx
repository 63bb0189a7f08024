import { useAction } from "@/api/actions";
import type { Loadable } from "@/api/queries";
import type { CreateBackfillResponse, PartitionStatus } from "@/api/schema";
import { ErrorNotice, Loading, Message, Notice } from "@/components/Feedback";
import { toast } from "@/components/Toasts";
import { capitalize, formatCount, plural } from "@/lib/format";
import { updateQuery } from "@/lib/router";
import styles from "./Forms.module.css";
import { formatKey } from "./ranges";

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

/** Whether the plan on display is up to date, and has something to build. */
export const canStart = ({ data, isSuccess, isPlaceholderData, isFetching }: DryRun) =>
  isSuccess && !isPlaceholderData && !isFetching && Boolean(data?.partitions?.length);

const nameOf = ({ key = "", dimensionKey }: PartitionStatus) =>
  [formatKey(key), dimensionKey].filter(Boolean).join("/");

function listNames(partitions: PartitionStatus[]): string {
  const names = partitions.slice(0, MAX_NAMED_PARTITIONS).map(nameOf).join(", ");
  const others = partitions.length - MAX_NAMED_PARTITIONS;
  return others > 0 ? `${names} and ${formatCount(others)} more` : names;
}

/** What a backfill would build in each pipeline, and what it cannot build. */
export function BackfillPlan({ dryRun }: { dryRun: DryRun }) {
  if (dryRun.error) return <ErrorNotice error={dryRun.error} />;
  if (!dryRun.data) return <Loading />;
  const { partitions = [], blocked = [], warnings = [] } = dryRun.data;
  const pipelines = [...new Set(partitions.map(({ pipeline }) => pipeline))];
  const order = pipelines.length > 1 ? "in dependency order" : "oldest first";
  const [firstBlocked] = blocked;
  const isPlain = partitions.length > 0 && !firstBlocked && warnings.length === 0;
  return (
    <Notice tone={isPlain ? "info" : "warning"}>
      <strong>
        {partitions.length === 0
          ? "No partition matches."
          : `${plural(partitions.length - blocked.length, "partition")} will run, ${order}.`}
      </strong>
      <ol class={styles.plan} aria-label="Plan">
        {pipelines.map((name) => (
          <li key={name}>
            <span class="name">{name}</span>:{" "}
            {listNames(partitions.filter(({ pipeline }) => pipeline === name))}
          </li>
        ))}
      </ol>
      {firstBlocked && (
        <p>
          {plural(blocked.length, "partition")} cannot be built, starting with{" "}
          {firstBlocked.pipeline} {nameOf(firstBlocked)}:{" "}
          <Message text={firstBlocked.reason ?? ""} />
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

interface DownstreamChoiceProps {
  checked: boolean;
  onChange: (checked: boolean) => void;
}

export const DownstreamChoice = ({ checked, onChange }: DownstreamChoiceProps) => (
  <label class={styles.checkbox}>
    <input type="checkbox" checked={checked} onChange={() => onChange(!checked)} />
    Also rebuild what depends on these partitions
  </label>
);
