/** Owner: pipeline. The Run button of a deployed pipeline with its form; null unless allowed. */
export function StartRunButton(_props: { name: string; small?: boolean }) {
  return null;
}
