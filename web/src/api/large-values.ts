import { decodeBase64, encodeBase64 } from "@/lib/base64";
import { LARGE_VALUE } from "@/lib/values";
import { stream } from "./client";
import { useCan, useLoad } from "./queries";

const MAX_EXPANDED_BYTES = 1_000_000;

const toDigest = (hex: string) =>
  encodeBase64(Uint8Array.from(hex.match(/../g) ?? [], (byte) => Number.parseInt(byte, 16)));

async function readTexts(hashes: string[], signal: AbortSignal): Promise<string[]> {
  const chunks = stream("BlobService/GetBlobs", { digests: hashes.map(toDigest) }, signal);
  const decoder = new TextDecoder();
  const texts = [];
  let text = "";
  for await (const { data = "", isLast } of chunks) {
    text += decoder.decode(decodeBase64(data), { stream: !isLast });
    if (!isLast) continue;
    texts.push(text);
    text = "";
  }
  return texts;
}

/** JSON with the large values that it refers to, unless they are too large or have been deleted. */
export function useExpandedJson(json: string): string {
  const references = [...json.matchAll(LARGE_VALUE)];
  const size = references.reduce((sum, [, , bytes]) => sum + Number(bytes), 0);
  const enabled = useCan("BlobService/GetBlobs") && size > 0 && size <= MAX_EXPANDED_BYTES;
  const hashes = references.map(([, hash = ""]) => hash);
  const { data: texts } = useLoad(["large values", hashes], (signal) => readTexts(hashes, signal), {
    enabled,
    immutable: true,
  });
  let index = 0;
  return json.replace(LARGE_VALUE, (reference) => texts?.[index++] ?? reference);
}
