import { useState } from "preact/hooks";
import { useAction } from "@/api/actions";
import { newRequestId } from "@/api/client";
import { useCall } from "@/api/queries";
import type { BackfillFilter, CreateBackfillRequest, PipelineSummary } from "@/api/schema";
import { Dialog } from "@/components/Dialog";
import { ErrorNotice, Message, Notice } from "@/components/Feedback";
import { Field, Segmented } from "@/components/Form";
import { toast } from "@/components/Toasts";
import { capitalize, plural } from "@/lib/format";
import { useDebounced } from "@/lib/hooks";
import { updateQuery } from "@/lib/router";
import { stepNames } from "./columns";
import styles from "./Forms.module.css";
import { useTimelinesOfRuns } from "./queries";
import { formatRange, type Range } from "./ranges";

const DEFAULT_MAX_RUNS = "3";
const FILTERS = [
  ["BACKFILL_FILTER_UNSPECIFIED", "All partitions"],
  ["BACKFILL_FILTER_MISSING", "Only missing"],
  ["BACKFILL_FILTER_FAILED", "Only failed"],
] as const;

interface Props {
  pipeline: PipelineSummary;
  range: Range;
  onClose: () => void;
}

export function BackfillDialog({ pipeline, range, onClose }: Props) {
  const [first, setFirst] = useState(range[0]);
  const [last, setLast] = useState(range[1]);
  const [filter, setFilter] = useState<BackfillFilter>("BACKFILL_FILTER_UNSPECIFIED");
  const [steps, setSteps] = useState<string[]>([]);
  const [maxRuns, setMaxRuns] = useState(DEFAULT_MAX_RUNS);
  const create = useAction("PipelineService/CreateBackfill", {
    onSuccess: ({ backfill, warnings = [] }) => {
      if (warnings.length > 0) toast({ warnings });
      else toast(backfill ? `Started backfill ${backfill.id}` : "No partition needs to run");
      updateQuery({ selected: undefined });
      onClose();
    },
  });

  const partitions = formatRange([first, last]);
  const request: CreateBackfillRequest = { pipeline: pipeline.name, partitions, filter, steps };
  const isComplete = first !== "" && last !== "";
  const settled = useDebounced(partitions);
  const dryRun = useCall(
    "PipelineService/CreateBackfill",
    { ...request, dryRun: true },
    { enabled: isComplete && settled === partitions, keepPrevious: true },
  );
  const count = dryRun.data?.partitions?.length ?? 0;

  return (
    <Dialog
      title={`Backfill ${pipeline.name}`}
      submitLabel="Start backfill"
      disabled={!isComplete || count === 0 || dryRun.isPlaceholderData}
      action={create}
      onSubmit={() =>
        create.run({ ...request, maxRuns: Number(maxRuns), requestId: newRequestId() })
      }
      onClose={onClose}
    >
      <div class={styles.pair}>
        <PartitionInput label="From" pipeline={pipeline} value={first} onChange={setFirst} />
        <PartitionInput label="To" pipeline={pipeline} value={last} onChange={setLast} />
      </div>
      <div>
        <Segmented
          label="Partitions to run"
          options={FILTERS}
          value={filter}
          onChange={setFilter}
        />
      </div>
      <div class={styles.pair}>
        <Field label="Runs at once">
          {(attributes) => (
            <input
              {...attributes}
              type="number"
              min={1}
              required
              value={maxRuns}
              onInput={(event) => setMaxRuns(event.currentTarget.value)}
            />
          )}
        </Field>
      </div>
      <StepChoice pipeline={pipeline} steps={steps} onChange={setSteps} />
      <div role="status">
        {isComplete && dryRun.error && <ErrorNotice error={dryRun.error} />}
        {isComplete && dryRun.data && !dryRun.error && (
          <Notice tone={count === 0 || dryRun.data.warnings ? "warning" : "info"}>
            <strong>
              {count === 0
                ? "No partition in this range matches."
                : `${plural(count, "partition")} will run, oldest first.`}
            </strong>
            {dryRun.data.warnings?.map((warning) => (
              <p key={warning}>
                <Message text={capitalize(warning)} />
              </p>
            ))}
          </Notice>
        )}
      </div>
    </Dialog>
  );
}

interface PartitionInputProps {
  label: string;
  pipeline: PipelineSummary;
  value: string;
  onChange: (key: string) => void;
}

function PartitionInput({ label, pipeline, value, onChange }: PartitionInputProps) {
  const isHourly = pipeline.partitionPeriod === "hour";
  return (
    <Field label={label} hint={isHourly && pipeline.partitionTimeZone}>
      {(attributes) => {
        const common = {
          ...attributes,
          required: true,
          // The control cannot show the offset of an hour's key.
          value: value.slice(0, 16),
          onInput: (event: { currentTarget: HTMLInputElement }) =>
            onChange(event.currentTarget.value),
        };
        return isHourly ? (
          <input {...common} type="datetime-local" />
        ) : (
          <input {...common} type="date" />
        );
      }}
    </Field>
  );
}

interface StepChoiceProps {
  pipeline: PipelineSummary;
  steps: string[];
  onChange: (steps: string[]) => void;
}

function StepChoice({ pipeline: { lastRun }, steps, onChange }: StepChoiceProps) {
  const progress = useTimelinesOfRuns(lastRun ? [lastRun] : []);
  const names = stepNames([...(progress.data?.values() ?? [])]);
  if (names.length < 2) return null;
  const toggle = (name: string) =>
    onChange(steps.includes(name) ? steps.filter((it) => it !== name) : [...steps, name]);
  return (
    <details class={styles.steps}>
      <summary>Steps: {steps.join(", ") || "all"}</summary>
      <p class={styles.remark}>
        The chosen steps and their dependents run again in the latest run of each partition. A
        partition without a run gets a whole one.
      </p>
      <div>
        {names.map((name) => (
          <label key={name} class={styles.checkbox}>
            <input type="checkbox" checked={steps.includes(name)} onChange={() => toggle(name)} />
            {name}
          </label>
        ))}
      </div>
    </details>
  );
}
