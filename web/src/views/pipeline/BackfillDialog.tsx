import { useState } from "preact/hooks";
import { newRequestId } from "@/api/client";
import { useCall } from "@/api/queries";
import type {
  BackfillFilter,
  CreateBackfillRequest,
  PipelineSummary,
  PipelineVersion,
} from "@/api/schema";
import { Dialog } from "@/components/Dialog";
import { Field, Segmented } from "@/components/Form";
import { useDebounced } from "@/lib/hooks";
import { isShorterThanDay } from "@/lib/partitions";
import { useRoute } from "@/lib/router";
import {
  BackfillPlan,
  canStart,
  DownstreamChoice,
  InputsChoice,
  useCreateBackfill,
} from "./BackfillPlan";
import { Checkbox } from "./Checkbox";
import { stepNames } from "./columns";
import styles from "./Forms.module.css";
import { KeySelect } from "./KeySelect";
import { useTimelinesOfRuns } from "./queries";
import { formatRange, type Range } from "./ranges";

const DEFAULT_MAX_RUNS = "3";
const FILTERS = [
  ["BACKFILL_FILTER_UNSPECIFIED", "All"],
  ["BACKFILL_FILTER_MISSING", "Only missing"],
  ["BACKFILL_FILTER_FAILED", "Only failed"],
  ["BACKFILL_FILTER_STALE", "Only stale"],
] as const;

interface Props {
  pipeline: PipelineSummary;
  versions: PipelineVersion[];
  range: Range;
  onClose: () => void;
}

export function BackfillDialog({ pipeline, versions, range, onClose }: Props) {
  const [first, setFirst] = useState(range[0]);
  const [last, setLast] = useState(range[1]);
  const [filter, setFilter] = useState<BackfillFilter>("BACKFILL_FILTER_UNSPECIFIED");
  const [steps, setSteps] = useState<string[]>([]);
  const [maxRuns, setMaxRuns] = useState(DEFAULT_MAX_RUNS);
  const [key, setKey] = useState(useRoute().query.key);
  const [downstream, setDownstream] = useState(false);
  const [rebuildInputs, setRebuildInputs] = useState(false);
  const [version, setVersion] = useState<number>();
  const create = useCreateBackfill(onClose);

  const partitions = formatRange([first, last]);
  const request: CreateBackfillRequest = {
    pipeline: pipeline.name,
    partitions,
    dimensionKeys: key ? [key] : [],
    filter,
    steps,
    version,
    downstream,
    rebuildInputs,
  };
  const isComplete = first !== "" && last !== "";
  const settled = useDebounced(partitions);
  const dryRun = useCall(
    "PipelineService/CreateBackfill",
    { ...request, dryRun: true },
    { enabled: isComplete && settled === partitions, keepPrevious: true },
  );

  return (
    <Dialog
      title={`Backfill ${pipeline.name}`}
      submitLabel="Start backfill"
      disabled={!isComplete || !canStart(dryRun)}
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
        {pipeline.dimensionName && (
          <Field label={pipeline.dimensionName}>
            {({ id }) => <KeySelect id={id} pipeline={pipeline} value={key} onChange={setKey} />}
          </Field>
        )}
        {versions.length > 1 && (
          <Field label="Built by">
            {({ id }) => (
              <select
                id={id}
                value={version ?? ""}
                onChange={(event) => setVersion(Number(event.currentTarget.value) || undefined)}
              >
                <option value="">Any version</option>
                {versions.map(({ number }) => (
                  <option key={number} value={number}>
                    Version {number}
                  </option>
                ))}
              </select>
            )}
          </Field>
        )}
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
      <DownstreamChoice checked={downstream} onChange={setDownstream} />
      <InputsChoice dryRun={dryRun} checked={rebuildInputs} onChange={setRebuildInputs} />
      <div role="status">{isComplete && <BackfillPlan dryRun={dryRun} />}</div>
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
  const hasTime = isShorterThanDay(pipeline.partitionPeriod);
  return (
    <Field label={label} hint={hasTime && pipeline.partitionTimeZone}>
      {(attributes) => {
        const common = {
          ...attributes,
          required: true,
          // The control cannot show the offset of an hour's key.
          value: value.slice(0, 16),
          onInput: (event: { currentTarget: HTMLInputElement }) =>
            onChange(event.currentTarget.value),
        };
        return hasTime ? (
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
          <Checkbox key={name} checked={steps.includes(name)} onChange={() => toggle(name)}>
            {name}
          </Checkbox>
        ))}
      </div>
    </details>
  );
}
