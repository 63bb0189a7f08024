/** Owner: run. Why the run (path "") or a step of the run on display is in its state, with an ApprovalCard for each approval. */
export function Explanations(_props: { path: string }) {
  return null;
}
