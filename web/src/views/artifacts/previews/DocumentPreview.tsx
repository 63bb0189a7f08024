import { useState } from "preact/hooks";
import { Code } from "@/components/Code";
import { classes } from "@/lib/classes";
import { formatSize } from "@/lib/format";
import { readHead, type StoredFile, useContent } from "../content";
import { formatOf } from "../formats";
import styles from "./DocumentPreview.module.css";
import type { Block, Document, DocumentSource } from "./document";
import { Parsed } from "./NoPreview";
import previewStyles from "./Preview.module.css";
import { type DocumentContext, SafeHtml } from "./SafeHtml";
import { Viewport } from "./Viewport";
import { parseIn } from "./worker";

const MAX_MARKDOWN_BYTES = 512 * 1024;
const MAX_NOTEBOOK_BYTES = 32 * 1024 * 1024;

/** Markdown, or a notebook. */
export function DocumentPreview(file: StoredFile) {
  const { selector, artifact } = file;
  const isNotebook = formatOf(artifact) === "notebook";
  const [context] = useState<DocumentContext>({ selector, imageCount: 0 });
  const document = useContent("document preview", file, (signal) => load(file, isNotebook, signal));
  return (
    <Parsed query={document}>
      {({ blocks, isTruncated }) => (
        <Viewport artifact={artifact} isTruncated={isTruncated} grows>
          <div class={classes(styles.document, isNotebook && styles.notebook)}>
            {blocks.map((block, index) => (
              <BlockView key={index} block={block} context={context} />
            ))}
          </div>
        </Viewport>
      )}
    </Parsed>
  );
}

async function load(file: StoredFile, isNotebook: boolean, signal: AbortSignal) {
  if (isNotebook && (file.artifact.size ?? 0) > MAX_NOTEBOOK_BYTES) {
    throw new Error(`the notebook is larger than ${formatSize(MAX_NOTEBOOK_BYTES)}`);
  }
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
