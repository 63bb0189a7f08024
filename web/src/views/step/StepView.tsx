/** Owner: step. */
export function StepView(_props: { path: string }) {
  return null;
}
