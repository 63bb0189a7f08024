/** Owner: run. */
export function RunGraph(_props: object) {
  return null;
}
