import type { Alias } from "@/api/schema";

/** What an alias points to, as the CLI writes it: `train-2/fit:model`. */
export function formatTarget({ runId = "", step, output }: Alias): string {
  const result = step ? `${runId}/${step}` : runId;
  return output ? `${result}:${output}` : result;
}
