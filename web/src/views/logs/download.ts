import type { Log } from "./log";

/** The log without escape sequences, in parts. Lines of the steps inside `path` are labelled. */
export const toPlainText = (log: Log, path: string) =>
  log.allChunks().map(({ origin, plainText }) => {
    const label = origin.path === path ? "" : `${origin.path} | `;
    return `${label}${label ? plainText.split("\n").join(`\n${label}`) : plainText}\n`;
  });

const REVOKE_DELAY_MS = 60_000;

export function saveText(name: string, parts: string[]) {
  const href = URL.createObjectURL(new Blob(parts, { type: "text/plain" }));
  Object.assign(document.createElement("a"), { href, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(href), REVOKE_DELAY_MS);
}
