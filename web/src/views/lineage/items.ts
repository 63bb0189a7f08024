// How the inputs and outputs of steps are named and linked.

import {
  Boxes,
  ChartLine,
  File,
  FileCode,
  Folder,
  Globe,
  KeyRound,
  type LucideIcon,
  Package,
  Server,
  Variable,
} from "lucide-preact";
import type { Artifact, LineageItem, LineageItemKind } from "@/api/schema";
import { formatSize, plural } from "@/lib/format";
import { urls } from "@/lib/router";
import { isDirectory } from "@/views/artifacts/formats";

const KINDS: Record<LineageItemKind, { noun: string; icon: LucideIcon }> = {
  LINEAGE_ITEM_KIND_UNSPECIFIED: { noun: "input", icon: File },
  LINEAGE_ITEM_KIND_PROJECT_FILE: { noun: "project file", icon: FileCode },
  LINEAGE_ITEM_KIND_EXTERNAL_FILE: { noun: "external file", icon: File },
  LINEAGE_ITEM_KIND_ARTIFACT: { noun: "artifact", icon: File },
  LINEAGE_ITEM_KIND_DATA: { noun: "data file", icon: Boxes },
  LINEAGE_ITEM_KIND_VALUE: { noun: "value", icon: Variable },
  LINEAGE_ITEM_KIND_METRIC: { noun: "metric", icon: ChartLine },
  LINEAGE_ITEM_KIND_CREDENTIAL_FILE: { noun: "credential file", icon: KeyRound },
  LINEAGE_ITEM_KIND_PACKAGE: { noun: "package", icon: Package },
  LINEAGE_ITEM_KIND_SYSTEM: { noun: "operating system", icon: Server },
  LINEAGE_ITEM_KIND_NETWORK: { noun: "connection", icon: Globe },
};

export const kindOf = ({ kind = "LINEAGE_ITEM_KIND_UNSPECIFIED", artifact }: LineageItem) =>
  artifact && isDirectory(artifact) ? { noun: "directory", icon: Folder } : KINDS[kind];

/** Empty if the size was not recorded, which cannot be told from a size of 0. */
export function describeSize(artifact: Artifact = {}): string {
  if (isDirectory(artifact)) return plural(artifact.fileCount ?? 0, "file");
  return artifact.size ? formatSize(artifact.size) : "";
}

/** `3 values, 17 packages`. */
export function countByKind(items: LineageItem[]): string {
  const nouns = items.map((item) => kindOf(item).noun);
  const count = (noun: string) => nouns.filter((other) => other === noun).length;
  return [...new Set(nouns)].map((noun) => plural(count(noun), noun)).join(", ");
}

/** Splits `RUN/STEP`. */
export function parseReference(reference: string) {
  const [runId = "", ...path] = reference.split("/");
  return { runId, path: path.join("/") };
}

/** The lineage of a file. Without a run that produced it, there is nothing upstream to show. */
export const lineageUrl = ({ name, artifact }: LineageItem, run?: string) =>
  urls.lineage(artifact?.sha256, { run, path: name, direction: run ? undefined : "forward" });
