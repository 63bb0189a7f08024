// HTML and SVG can contain scripts, so they are only ever displayed in a sandboxed frame.

import { RotateCw, ShieldCheck } from "lucide-preact";
import type { CSSProperties } from "preact";
import { useRef } from "preact/hooks";
import { Button } from "@/components/Button";
import { Loaded } from "@/components/Feedback";
import { TableFooter } from "@/components/Table";
import { useSize } from "@/lib/hooks";
import { readHead, type StoredFile, useContent, useInlineUrl } from "../content";
import { formatOf } from "../formats";
import { Parsed } from "./NoPreview";
import styles from "./Preview.module.css";
import { type Size, svgSize } from "./svg";

const SVG_HEAD_BYTES = 16 * 1024;

export function FramePreview(file: StoredFile) {
  const { url, renew } = useInlineUrl(file);
  const frame = (src: string) =>
    formatOf(file.artifact) === "svg" ? (
      <div class={styles.stage}>
        <SvgFrame file={file} src={src} />
      </div>
    ) : (
      <div class={styles.page}>
        <Frame file={file} src={src} />
      </div>
    );
  return (
    <>
      <Loaded query={url}>{frame}</Loaded>
      <TableFooter>
        <span class={styles.sandbox}>
          <ShieldCheck aria-hidden />
          Sandboxed, with no network
        </span>
        <Button variant="quiet" small icon={RotateCw} label="Reload preview" onClick={renew} />
      </TableFooter>
    </>
  );
}

/** An SVG file within a document. */
export function EmbeddedSvg({ file }: { file: StoredFile }) {
  const { url } = useInlineUrl(file);
  return <Loaded query={url}>{(src) => <SvgFrame file={file} src={src} />}</Loaded>;
}

interface FrameProps {
  file: StoredFile;
  src: string;
}

function Frame({ file, src, style }: FrameProps & { style?: CSSProperties }) {
  return (
    <iframe
      // Never add `allow-same-origin`: the artifact could read the token.
      sandbox="allow-scripts"
      referrerpolicy="no-referrer"
      class={styles.frame}
      style={style}
      title={`Preview of ${file.artifact.path}`}
      src={src}
    />
  );
}

function SvgFrame({ file, src }: FrameProps) {
  const size = useContent("SVG size", file, async (signal) =>
    svgSize((await readHead(file, SVG_HEAD_BYTES, signal)).text),
  );
  return <Parsed query={size}>{(size) => <FittedFrame file={file} src={src} {...size} />}</Parsed>;
}

/** A document does not shrink to fit its frame, so the frame has its full size and is scaled. */
function FittedFrame({ file, src, width, height }: FrameProps & Size) {
  const box = useRef<HTMLDivElement>(null);
  const scale = String(useSize(box).width / width);
  const maxWidth = `min(${width}px, var(--preview-height) * ${width / height})`;
  return (
    <div ref={box} class={styles.fitted} style={{ maxWidth, aspectRatio: `${width} / ${height}` }}>
      <Frame file={file} src={src} style={{ width: `${width}px`, height: `${height}px`, scale }} />
    </div>
  );
}
