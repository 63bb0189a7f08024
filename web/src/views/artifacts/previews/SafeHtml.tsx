import DOMPurify from "dompurify";
import { type ComponentChildren, h } from "preact";
import { useMemo } from "preact/hooks";
import type { ArtifactSelector } from "@/api/schema";
import { ScrollArea } from "@/components/Page";
import { resolveReference } from "../paths";
import { EmbeddedImage, MissingImage } from "./EmbeddedImage";
import { externalUrl, Outline } from "./markup";
import previewStyles from "./Preview.module.css";
import styles from "./SafeHtml.module.css";

const TAGS = `a b blockquote br caption code dd del details div dl dt em h1 h2 h3 h4 h5 h6 hr i img
  kbd li ol p pre s strong sub summary sup table tbody td tfoot th thead tr ul`.split(/\s+/);
/** The attributes that are copied as they are. */
const PLAIN_ATTRIBUTES = ["align", "colspan", "rowspan", "start"];
const INLINE_IMAGE = /^data:image\/(png|jpeg|gif|webp);base64,/;
const MAX_DEPTH = 40;
/** Each one takes several requests. */
const MAX_IMAGES = 50;

/** What the blocks of one document share. */
export interface DocumentContext {
  selector: ArtifactSelector;
  imageCount: number;
}

interface Props {
  html: string;
  context: DocumentContext;
}

/** Untrusted HTML. It is rebuilt from its sanitised nodes, and never inserted as markup. */
export function SafeHtml({ html, context }: Props) {
  const content = useMemo(() => {
    const fragment = DOMPurify.sanitize(html, {
      ALLOWED_TAGS: TAGS,
      ALLOWED_ATTR: [...PLAIN_ATTRIBUTES, "href", "src", "alt"],
      ALLOW_ARIA_ATTR: false,
      ALLOW_DATA_ATTR: false,
      RETURN_DOM_FRAGMENT: true,
    });
    if (!fragment || !(fragment.textContent?.trim() || fragment.querySelector("img, hr"))) {
      return <span class="muted small">Scripts and styles are not shown.</span>;
    }
    return renderChildren(fragment, { context, outline: new Outline(), depth: 0 });
  }, [html, context]);
  return <div class={styles.prose}>{content}</div>;
}

interface Position {
  context: DocumentContext;
  outline: Outline;
  depth: number;
}

function renderChildren(parent: Node, position: Position): ComponentChildren {
  const inner = { ...position, depth: position.depth + 1 };
  return Array.from(parent.childNodes, (node) =>
    node instanceof Element && inner.depth < MAX_DEPTH
      ? renderElement(node, inner)
      : node.textContent,
  );
}

function renderElement(element: Element, position: Position): ComponentChildren {
  const tag = element.localName;
  if (tag === "img") return renderImage(element, position.context);
  const children = renderChildren(element, position);
  const hasText = () => Boolean(element.textContent?.trim());
  if (tag === "a") {
    const href = externalUrl(element.getAttribute("href") ?? "", location.origin);
    if (!href || !(hasText() || element.querySelector("img"))) return children;
    return (
      <a href={href} target="_blank" rel="noopener noreferrer">
        {children}
      </a>
    );
  }
  if (/^h\d$/.test(tag)) {
    if (!hasText()) return children;
    const level = Number(tag[1]);
    return h(`h${position.outline.add(level)}`, { "data-level": level }, children);
  }
  if (tag === "table") {
    return (
      <ScrollArea label="Table" class={styles.table}>
        <table>{children}</table>
      </ScrollArea>
    );
  }
  const attributes = [...element.attributes]
    .filter(({ name }) => PLAIN_ATTRIBUTES.includes(name))
    .map(({ name, value }) => [name, value]);
  // Data frames have an empty corner, which is no header.
  return h(tag === "th" && !hasText() ? "td" : tag, Object.fromEntries(attributes), children);
}

function renderImage(element: Element, context: DocumentContext) {
  const src = element.getAttribute("src") ?? "";
  const alt = element.getAttribute("alt") ?? "";
  if (INLINE_IMAGE.test(src)) return <img class={previewStyles.image} src={src} alt={alt} />;
  const path = resolveReference(context.selector.path ?? "", src);
  if (!path || ++context.imageCount > MAX_IMAGES) return <MissingImage alt={alt} />;
  return <EmbeddedImage document={context.selector} path={path} alt={alt} />;
}
