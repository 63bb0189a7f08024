import { useState } from "preact/hooks";
import { ApiError } from "@/api/client";
import { Code } from "@/components/Code";
import { Loaded, Notice } from "@/components/Feedback";
import { classes } from "@/lib/classes";
import { formatSize } from "@/lib/format";
import { readHead, type StoredFile, useContent } from "../content";
import { formatOf } from "../formats";
import styles from "./DocumentPreview.module.css";
import type { Block, Document, DocumentSource } from "./document";
import previewStyles from "./Preview.module.css";
import { type DocumentContext, SafeHtml } from "./SafeHtml";
import { TextPreview } from "./TextPreview";
import { Viewport } from "./Viewport";
import { parseIn } from "./worker";

const MAX_MARKDOWN_BYTES = 512 * 1024;
const MAX_NOTEBOOK_BYTES = 32 * 1024 * 1024;

class TooLarge extends Error {}

/** Markdown, or a notebook. */
export function DocumentPreview(file: StoredFile) {
  const { selector, artifact } = file;
  const isNotebook = formatOf(artifact) === "notebook";
  const [context] = useState<DocumentContext>({ selector, imageCount: 0 });
  const document = useContent("document preview", file, (signal) => load(file, isNotebook, signal));
  if (document.error && !(document.error instanceof ApiError)) {
    return (
      <>
        <div class={styles.fallback}>
          <Notice tone="warning">
            {document.error instanceof TooLarge
              ? `This notebook is larger than ${formatSize(MAX_NOTEBOOK_BYTES)}`
              : `This file cannot be rendered as ${isNotebook ? "a notebook" : "Markdown"}`}
            , so it is shown as text.
          </Notice>
        </div>
        <TextPreview {...file} />
      </>
    );
  }
  return (
    <Loaded query={document}>
      {({ blocks, isTruncated }) => (
        <Viewport artifact={artifact} isTruncated={isTruncated} grows>
          <div class={classes(styles.document, isNotebook && styles.notebook)}>
            {blocks.map((block, index) => (
              <BlockView key={index} block={block} context={context} />
            ))}
          </div>
        </Viewport>
      )}
    </Loaded>
  );
}

async function load(file: StoredFile, isNotebook: boolean, signal: AbortSignal) {
  if (isNotebook && (file.artifact.size ?? 0) > MAX_NOTEBOOK_BYTES) throw new TooLarge();
  const head = await readHead(file, isNotebook ? MAX_NOTEBOOK_BYTES : MAX_MARKDOWN_BYTES, signal);
  const worker = new Worker(new URL("./document.worker.ts", import.meta.url), { type: "module" });
  return parseIn<Document>(worker, { ...head, isNotebook } satisfies DocumentSource, signal);
}

function BlockView({ block, context }: { block: Block; context: DocumentContext }) {
  switch (block.type) {
    case "html":
      return <SafeHtml html={block.html} context={context} />;
    case "code":
      return (
        <>
          <code class={classes(styles.count, "wide-only")}>[{block.executionCount ?? " "}]</code>
          <div class={styles.code}>
            <Code text={block.text} language={block.language} />
          </div>
        </>
      );
    case "image":
      return <img class={previewStyles.image} src={block.url} alt="Output of the cell" />;
    default:
      return <pre class={styles[block.type]}>{block.text}</pre>;
  }
}
