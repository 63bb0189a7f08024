import type { NamedValue } from "@/api/schema";
/** Owner: step. Parameters or outputs as Facts, without hidden ones; describes files and objects; expands large values. */
export function Values(_props: { values?: NamedValue[] }) {
  return null;
}
