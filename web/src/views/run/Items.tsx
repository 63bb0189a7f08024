/** Owner: timeline. A Card with the progress and the sortable items of a composite of the run on display. */
export function Items(_props: { path: string }) {
  return null;
}
