// Rules for the links and headings of untrusted documents.

const MAX_URL_LENGTH = 4096;

/**
 * The URL of a link, if it leads to another website. The UI acts on its URL, and accepts a token
 * there, so a document must not link to it, nor to the same UI at another address.
 */
export function externalUrl(href: string, ownOrigin: string): string | undefined {
  if (href.length > MAX_URL_LENGTH || !URL.canParse(href)) return undefined;
  const url = new URL(href);
  const isWeb = url.protocol === "http:" || url.protocol === "https:";
  return isWeb && url.origin !== ownOrigin && !url.hash.startsWith("#token=")
    ? url.href
    : undefined;
}

/** A preview is below the page's `h1` and a card's `h2`. */
const TOP_LEVEL = 3;

/** Assigns levels to the headings of a document, in their order, so that none is skipped. */
export class Outline {
  private open: number[] = [];

  add(level: number): number {
    this.open = [...this.open.filter((outer) => outer < level), level];
    return Math.min(TOP_LEVEL + this.open.length - 1, 6);
  }
}
