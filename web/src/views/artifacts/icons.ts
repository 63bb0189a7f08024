import {
  Box,
  Cloud,
  File,
  FileCode,
  FileSymlink,
  FileText,
  Image,
  type LucideIcon,
  Table2,
} from "lucide-preact";
import type { Artifact } from "@/api/schema";
import { type Format, formatOf, isLink } from "./formats";

const ICONS: Record<Format, LucideIcon> = {
  image: Image,
  svg: Image,
  html: FileCode,
  markdown: FileText,
  notebook: FileCode,
  csv: Table2,
  parquet: Table2,
  json: FileCode,
  text: FileText,
  binary: Box,
  unknown: File,
};

export function iconOf(artifact: Artifact): LucideIcon {
  if (isLink(artifact)) return FileSymlink;
  return artifact.url ? Cloud : ICONS[formatOf(artifact)];
}
