// The paths of artifacts. They are bytes, which the service displays with `\xNN` escapes.

import type { ArtifactSelector } from "@/api/schema";
import { decodeBase64, encodeBase64 } from "@/lib/base64";

const utf8 = (text: string) => new TextEncoder().encode(text);

/** The part of a path below a directory. */
export const relativeTo = (directory: string, path: string) =>
  directory ? path.slice(directory.length + 1) : path;

export const isWithin = (directory: string, path: string) => `${path}/`.startsWith(`${directory}/`);

/** The `rawPath` of a displayed path; undefined if it has no escapes. */
export function unescapePath(path: string): string | undefined {
  const parts = path.split(/\\x([0-9a-f]{2})/);
  if (parts.length === 1) return undefined;
  const bytes = parts.flatMap((part, index) =>
    index % 2 ? Number.parseInt(part, 16) : [...utf8(part)],
  );
  return encodeBase64(Uint8Array.from(bytes));
}

/** The URL that serves a file to requests with the token. */
export function contentUrl({ runId = "", step = "", path = "", rawPath }: ArtifactSelector) {
  const encoded = Array.from(rawPath ? decodeBase64(rawPath) : utf8(path), (byte) => {
    const character = String.fromCharCode(byte);
    return /[\w./-]/.test(character) ? character : `%${byte.toString(16).padStart(2, "0")}`;
  });
  return `./artifacts/${runId}/${encoded.join("")}?step=${encodeURIComponent(step)}`;
}

/** The artifact to which a document refers with a relative URL; undefined for any other URL. */
export function resolveReference(documentPath: string, reference: string): string | undefined {
  if (/^([a-z][a-z\d+.-]*:|[/\\#]|$)/i.test(reference)) return undefined;
  const names = documentPath.split("/").slice(0, -1);
  for (const name of decode(reference.split(/[?#]/)[0] ?? "").split("/")) {
    if (name === "..") {
      if (names.pop() === undefined) return undefined;
    } else if (name && name !== ".") names.push(name);
  }
  return names.join("/");
}

function decode(text: string): string {
  try {
    return decodeURIComponent(text);
  } catch {
    return text;
  }
}

/** The pattern for what a user has typed: a pattern already, or a part of a name. */
export const searchPattern = (text: string) => `**/${/[*?[{]/.test(text) ? text : `*${text}*`}`;
