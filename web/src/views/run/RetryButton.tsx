/** Owner: run. Retries the run on display, or one step, after showing the plan; null unless possible. */
export function RetryButton(_props: { step?: string; small?: boolean }) {
  return null;
}
