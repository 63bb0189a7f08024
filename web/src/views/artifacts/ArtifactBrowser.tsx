/** Owner: artifacts. The artifacts of the run on display (step "") or of a step. The query parameter `file` selects a path. */
export function ArtifactBrowser(_props: { step: string }) {
  return null;
}
