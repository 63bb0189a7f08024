import type { PipelineSummary } from "@/api/schema";
import { formatKey } from "./ranges";

interface Props {
  pipeline: PipelineSummary;
  id?: string;
  /** Absent for all keys. */
  value?: string;
  onChange: (key?: string) => void;
}

/** Chooses one key of a pipeline's partitions, such as a customer, or all of them. */
export function KeySelect({ pipeline, id, value = "", onChange }: Props) {
  const { dimensionName, dimensionKeys = [], dimensionKeyStarts } = pipeline;
  const starts = new Map(Object.entries(dimensionKeyStarts ?? {}));
  return (
    <select
      id={id}
      aria-label={dimensionName}
      value={value}
      onChange={(event) => onChange(event.currentTarget.value || undefined)}
    >
      <option value="">Every {dimensionName}</option>
      {dimensionKeys.map((key) => (
        <option key={key} value={key}>
          {key}
          {starts.has(key) && ` (from ${formatKey(starts.get(key) ?? "")})`}
        </option>
      ))}
    </select>
  );
}
