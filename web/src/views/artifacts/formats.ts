import type { Artifact } from "@/api/schema";

const EXTENSIONS = {
  image: "png jpg jpeg gif webp avif",
  svg: "svg",
  html: "html htm",
  markdown: "md markdown",
  notebook: "ipynb",
  csv: "csv tsv",
  parquet: "parquet pq",
  json: "json geojson",
  text: "txt log jsonl ndjson yaml yml toml xml sql py r sh",
  binary: "pkl pickle joblib npy npz pt pth onnx safetensors h5 pdf zip gz zst tar xlsx",
};

/** A glob pattern for the files that are displayed as pictures. */
export const IMAGE_PATTERN = `**/*.{${`${EXTENSIONS.image} ${EXTENSIONS.svg}`.replaceAll(" ", ",")}}`;

export type Format = keyof typeof EXTENSIONS | "unknown";

const FORMATS = new Map(
  Object.entries(EXTENSIONS).flatMap(([format, extensions]) =>
    extensions.split(" ").map((extension) => [extension, format as Format]),
  ),
);

export function formatOf({ path = "", kind }: Artifact): Format {
  if (kind === "ARTIFACT_KIND_OBJECT") return "binary";
  const extension = /[^/]\.(\w+)$/.exec(path)?.[1] ?? "";
  return FORMATS.get(extension.toLowerCase()) ?? "unknown";
}

export const isDirectory = ({ kind }: Artifact) => kind === "ARTIFACT_KIND_DIRECTORY";
export const isLink = ({ kind }: Artifact) => kind === "ARTIFACT_KIND_LINK";

/** Whether the service has content to preview or download. */
export const isStored = (artifact: Artifact) =>
  !isDirectory(artifact) && !isLink(artifact) && !artifact.url && !artifact.hashOnly;

/** The file to open first: an image, or else another file that has a preview. */
export function bestPreview(artifacts: Artifact[]): Artifact | undefined {
  const readable = artifacts.filter((artifact) => isStored(artifact) && artifact.size);
  const find = (matches: (format: Format) => boolean) =>
    readable.find((artifact) => matches(formatOf(artifact)));
  return (
    find((format) => format === "image" || format === "svg") ??
    find((format) => format !== "binary" && format !== "unknown") ??
    find((format) => format === "unknown") ??
    artifacts[0]
  );
}

export const MAX_DISPLAYED_BYTES = 64 * 1024 * 1024;

/** Whether a file exceeds the limit for the formats that the browser loads as a whole. */
export const isTooLarge = (artifact: Artifact) =>
  ["image", "svg", "html"].includes(formatOf(artifact)) &&
  (artifact.size ?? 0) > MAX_DISPLAYED_BYTES;
