// Reads the content of a file, and creates the URLs with which the browser loads it by itself.

import { useState } from "preact/hooks";
import { call, overNetwork, send } from "@/api/client";
import { useLoad } from "@/api/queries";
import type { Artifact, ArtifactSelector } from "@/api/schema";
import { contentUrl } from "./paths";

export interface StoredFile {
  selector: ArtifactSelector;
  artifact: Artifact;
}

export interface PreviewProps extends StoredFile {
  /** The user selected this file, so its scripts may start without asking. */
  isChosen?: boolean;
}

export async function readRange(
  { selector, artifact }: StoredFile,
  [start, end]: [start: number, end: number],
  signal: AbortSignal,
): Promise<ArrayBuffer> {
  const headers = { range: `bytes=${start}-${end - 1}` };
  // Requests for one URL would wait for each other in the browser's cache.
  const response = await send(contentUrl(selector), { headers, signal, cache: "no-store" });
  if (response.headers.get("etag")?.includes(artifact.sha256 ?? "") === false) {
    await response.body?.cancel();
    throw new Error("a step has replaced this file");
  }
  return overNetwork(response.arrayBuffer(), signal);
}

export interface Head {
  text: string;
  isTruncated: boolean;
}

export async function readHead(
  file: StoredFile,
  limit: number,
  signal: AbortSignal,
): Promise<Head> {
  const bytes = await readRange(file, [0, limit], signal);
  const isTruncated = (file.artifact.size ?? 0) > limit;
  // `stream` holds back a character that the limit has split.
  return { text: new TextDecoder().decode(bytes, { stream: isTruncated }), isTruncated };
}

/** Caches what `load` makes of the content of a file. */
export function useContent<T>(
  name: string,
  { selector, artifact }: StoredFile,
  load: (signal: AbortSignal) => Promise<T>,
) {
  return useLoad([name, selector, artifact.sha256], load, { immutable: true });
}

async function createUrl(selector: ArtifactSelector, inline: boolean, signal?: AbortSignal) {
  const { url } = await call("WebService/CreateArtifactUrl", { selector, inline }, signal);
  return `./${url}`;
}

let lastTicket = 0;

/**
 * The URL for an image or a frame. It expires, so each use gets its own, and keeps it: a new URL
 * would reload the frame.
 */
export function useInlineUrl({ selector, artifact }: StoredFile) {
  const [ticket, setTicket] = useState(() => ++lastTicket);
  const url = useLoad(
    ["artifact URL", ticket, artifact.sha256],
    (signal) => createUrl(selector, true, signal),
    { immutable: true },
  );
  return { url, renew: () => setTicket(++lastTicket) };
}

export async function download(selector: ArtifactSelector) {
  const href = await createUrl(selector, false);
  Object.assign(document.createElement("a"), { href, download: "" }).click();
}
