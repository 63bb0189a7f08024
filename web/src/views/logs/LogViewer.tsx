/** Owner: logs. The full-width log of the run on display (path ""), of a composite, or of one attempt of a step. Opens at the last occurrence of errorLine. */
export function LogViewer(_props: { path: string; attempt?: number; errorLine?: string }) {
  return null;
}
