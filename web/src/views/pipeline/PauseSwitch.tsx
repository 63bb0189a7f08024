import type { PipelineSummary } from "@/api/schema";
/** Owner: pipeline. On = active. Disabled unless allowed. */
export function PauseSwitch(_props: { pipeline: PipelineSummary }) {
  return null;
}
