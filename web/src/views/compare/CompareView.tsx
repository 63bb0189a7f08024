/** Owner: compare. */
export function CompareView(_props: { leftId: string; rightId?: string }) {
  return null;
}
