// Finds the artifacts of a run or a step.

import { call, isNotFound, stream } from "@/api/client";
import type { Artifact, ArtifactSelector, ListArtifactsRequest } from "@/api/schema";
import { decodeBase64 } from "@/lib/base64";
import { isDirectory, isLink } from "./formats";
import { unescapePath } from "./paths";

/** The run or the step whose artifacts are shown. */
export type Scope = Pick<ArtifactSelector, "runId" | "step">;

/** One page of the service. Other files of a directory are found with the filter. */
export const MAX_ENTRIES = 1000;

export interface Listing {
  /** The directory to which the names of the entries are relative. */
  path: string;
  entries: Artifact[];
  /** There may be more entries. */
  isPartial: boolean;
}

export const selectorOf = ({ runId, step }: Scope, { path, rawPath }: Artifact) => ({
  runId,
  step,
  path,
  rawPath,
});

export async function list(request: ListArtifactsRequest, signal: AbortSignal): Promise<Listing> {
  const entries: Artifact[] = [];
  try {
    for await (const { artifacts = [] } of stream("RunService/ListArtifacts", request, signal)) {
      entries.push(...artifacts);
      if (entries.length >= MAX_ENTRIES) break;
    }
  } catch (error) {
    // Neither a step that has not started nor a pattern without matches is a failure.
    if (!isNotFound(error)) throw error;
  }
  return { path: "", entries, isPartial: entries.length >= MAX_ENTRIES };
}

/** Lists a directory, or the end of the chain of single directories that starts with it. */
export async function listDirectory(
  scope: Scope,
  directory: Artifact,
  signal: AbortSignal,
): Promise<Listing> {
  const path = directory.path ?? "";
  const listing = await list({ selector: selectorOf(scope, directory) }, signal);
  // An empty directory is listed as itself.
  const entries = listing.entries.filter((entry) => entry.path !== path);
  const [only] = entries;
  if (only && entries.length === 1 && isDirectory(only)) return listDirectory(scope, only, signal);
  return { ...listing, path, entries };
}

export interface Found {
  selector: ArtifactSelector;
  /** For a link, what it leads to, or the link itself if that is missing. */
  artifact: Artifact;
  linkTarget?: string;
}

/** Looks up a displayed path. Null if there is no such artifact. */
export async function lookUp(scope: Scope, path: string, signal: AbortSignal) {
  const found = await find({ ...scope, path }, signal);
  const rawPath = unescapePath(path);
  return found || !rawPath ? found : find({ ...scope, path, rawPath }, signal);
}

async function find(selector: ArtifactSelector, signal: AbortSignal): Promise<Found | null> {
  // Only a listing tells objects and links from files.
  const { entries } = await list({ selector }, signal);
  const entry = entries.find(({ path }) => path === selector.path);
  if (entry && !isLink(entry)) return { selector, artifact: entry };
  const { artifact = entry } = await call("RunService/GetArtifact", { selector }, signal).catch(
    (error) => {
      if (!isNotFound(error)) throw error;
      return { artifact: undefined };
    },
  );
  const linkTarget = entry?.linkTarget && new TextDecoder().decode(decodeBase64(entry.linkTarget));
  return artifact ? { selector, artifact, linkTarget } : null;
}
