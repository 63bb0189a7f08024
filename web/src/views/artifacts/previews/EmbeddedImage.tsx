import { ImageOff } from "lucide-preact";
import { useLoad } from "@/api/queries";
import type { ArtifactSelector } from "@/api/schema";
import { Tag } from "@/components/Status";
import { formatOf, isStored, isTooLarge } from "../formats";
import { lookUp } from "../listing";
import { EmbeddedSvg } from "./FramePreview";
import { ArtifactImage } from "./ImagePreview";

interface Props {
  /** The document that contains the image. */
  document: ArtifactSelector;
  path: string;
  alt: string;
}

/** An artifact to which a document refers. Another step of the run may have stored it. */
export function EmbeddedImage({ document: { runId, step }, path, alt }: Props) {
  const { data: file, isPending } = useLoad(
    ["embedded image", runId, step, path],
    async (signal) =>
      (await lookUp({ runId, step }, path, signal)) ??
      (step ? lookUp({ runId }, path, signal) : null),
  );
  if (isPending) return null;
  const format =
    file && isStored(file.artifact) && !isTooLarge(file.artifact) && formatOf(file.artifact);
  if (file && format === "image") return <ArtifactImage file={file} alt={alt || path} />;
  if (file && format === "svg") return <EmbeddedSvg file={file} />;
  return <MissingImage alt={alt || path} />;
}

export const MissingImage = ({ alt }: { alt: string }) => (
  <Tag icon={ImageOff} title="Only images that this run has stored are shown">
    {alt || "Image"}
  </Tag>
);
