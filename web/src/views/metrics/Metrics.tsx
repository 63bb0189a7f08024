/** Owner: step. Live curves and last values of the run on display (path "") or of a step. */
export function Metrics(_props: { path: string; attempt?: number }) {
  return null;
}
