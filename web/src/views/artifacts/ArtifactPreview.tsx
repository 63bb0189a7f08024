import { Box, Cloud, File, Hash, Unlink } from "lucide-preact";
import type { ComponentType } from "preact";
import type { Artifact } from "@/api/schema";
import { EmptyState } from "@/components/Feedback";
import { lazy } from "@/components/lazy";
import { classes } from "@/lib/classes";
import { formatSize } from "@/lib/format";
import type { PreviewProps } from "./content";
import { type Format, formatOf, isLink, isTooLarge, MAX_DISPLAYED_BYTES } from "./formats";
import { ImagePreview } from "./previews/ImagePreview";
import { BinaryFile, Unreadable } from "./previews/NoPreview";
import styles from "./previews/Preview.module.css";

const FramePreview = lazy(async () => (await import("./previews/FramePreview")).FramePreview);
const TextPreview = lazy(async () => (await import("./previews/TextPreview")).TextPreview);
const DocumentPreview = lazy(
  async () => (await import("./previews/DocumentPreview")).DocumentPreview,
);

const PREVIEWS: Record<Format, ComponentType<PreviewProps>> = {
  image: ImagePreview,
  svg: FramePreview,
  html: FramePreview,
  markdown: DocumentPreview,
  notebook: DocumentPreview,
  csv: lazy(async () => (await import("./previews/CsvPreview")).CsvPreview),
  parquet: lazy(async () => (await import("./previews/ParquetPreview")).ParquetPreview),
  json: TextPreview,
  text: TextPreview,
  unknown: TextPreview,
  binary: BinaryFile,
};

interface Props extends PreviewProps {
  /** Takes less height, for a view that shows several files. */
  compact?: boolean;
}

/** The content of one file of any run, without a Card. */
export function ArtifactPreview({ selector, artifact, isChosen, compact }: Props) {
  const Preview = PREVIEWS[formatOf(artifact)];
  const key = JSON.stringify([
    selector.runId,
    selector.step,
    artifact.path,
    artifact.sha256,
    isChosen,
  ]);
  return (
    <div key={key} class={classes(styles.preview, compact && styles.compact)}>
      {whyNoPreview(artifact) ?? (
        <Preview selector={selector} artifact={artifact} isChosen={isChosen} />
      )}
    </div>
  );
}

function whyNoPreview(artifact: Artifact) {
  if (isLink(artifact)) {
    return (
      <EmptyState icon={Unlink} title="Broken link">
        Its target is not among these artifacts.
      </EmptyState>
    );
  }
  if (artifact.url) {
    return (
      <EmptyState icon={Cloud} title="This file is in a bucket">
        It was not copied to the catalog. Get it from <code>{artifact.url}</code>.
      </EmptyState>
    );
  }
  if (!artifact.size) return <EmptyState icon={File} title="This file is empty" />;
  if (artifact.hashOnly) {
    return (
      <EmptyState icon={Hash} title="Only the hash was recorded">
        The step that produced this file has <code>store_copy: false</code>.
      </EmptyState>
    );
  }
  if (artifact.kind === "ARTIFACT_KIND_OBJECT") {
    return (
      <EmptyState icon={Box} title="Python object">
        A step returned this value. Only Python can read it.
      </EmptyState>
    );
  }
  if (isTooLarge(artifact)) {
    return <Unreadable>It is larger than {formatSize(MAX_DISPLAYED_BYTES)}.</Unreadable>;
  }
  return undefined;
}
