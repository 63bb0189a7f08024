/** Owner: home. The searchable list of runs with its filters (in the URL), without a Page; the pipeline view embeds it. */
export function RunList(_props: { pipeline?: string }) {
  return null;
}
