/** Owner: step. A short commit hash inline, linked if the repository is on a known forge. */
export function Commit(_props: { commit?: string; dirty?: boolean; repository?: string }) {
  return null;
}
