import type { Artifact, ArtifactSelector } from "@/api/schema";
/** Owner: artifacts. The content of one file of any run, without a Card. */
export function ArtifactPreview(_props: {
  selector: ArtifactSelector;
  artifact: Artifact;
  compact?: boolean;
}) {
  return null;
}
