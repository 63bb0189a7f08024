/** Owner: home. */
export function RunsView(_props: object) {
  return null;
}
