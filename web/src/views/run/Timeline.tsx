/** Owner: timeline. A Card with the timeline of the run on display (path ""), or of a composite or frame. */
export function Timeline(_props: { path: string }) {
  return null;
}
