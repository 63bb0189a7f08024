/** Owner: compare. The hunks of a unified diff (Cause.textDiff), for a flush Card. */
export function TextDiff(_props: { hunks: string }) {
  return null;
}
