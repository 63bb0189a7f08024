/** Owner: compare. Query parameters: run, path, direction (forward; backward by default). */
export function LineageView(_props: { sha256: string }) {
  return null;
}
