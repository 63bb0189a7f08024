/** Owner: run. */
export function RunView(_props: object) {
  return null;
}
