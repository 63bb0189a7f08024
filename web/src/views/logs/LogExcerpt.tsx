/** Owner: logs. A few lines of output with ANSI colours for a flush Card, with the error line highlighted and visible. */
export function LogExcerpt(_props: { text: string; errorLine?: string }) {
  return null;
}
