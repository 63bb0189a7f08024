/** Owner: pipeline. */
export function PipelineView(_props: { name: string }) {
  return null;
}
