/** Owner: home. */
export function ClusterView(_props: object) {
  return null;
}
