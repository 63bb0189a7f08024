/** Owner: step. Source text for a flush Card, highlighted lazily by `language` (a highlight.js name) or by the extension of `path`; marks and scrolls to `line`. */
export function Code(_props: {
  text: string;
  language?: string;
  path?: string;
  lineNumbers?: boolean;
  line?: number;
}) {
  return null;
}
