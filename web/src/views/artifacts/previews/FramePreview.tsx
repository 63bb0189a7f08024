// HTML and SVG can contain scripts, so they are only ever displayed in a sandboxed frame. Even there,
// a script can hang the frame's process or send data over WebRTC, so only the user starts scripts.

import { Play, RotateCw, ShieldCheck } from "lucide-preact";
import type { CSSProperties } from "preact";
import { useRef, useState } from "preact/hooks";
import { Button } from "@/components/Button";
import { Loaded } from "@/components/Feedback";
import { TableFooter } from "@/components/Table";
import { useSize } from "@/lib/hooks";
import { type PreviewProps, readHead, type StoredFile, useContent, useInlineUrl } from "../content";
import { formatOf } from "../formats";
import { Parsed } from "./NoPreview";
import styles from "./Preview.module.css";
import { type Size, svgSize } from "./svg";

const SVG_HEAD_BYTES = 16 * 1024;
const SCRIPT_SEARCH_BYTES = 256 * 1024;
/** Decides only whether to offer the button. The sandbox blocks the scripts that this misses. */
const SCRIPT = /<script|\son[a-z]+\s*=|javascript:/i;

export function FramePreview({ isChosen, ...file }: PreviewProps) {
  const { url, renew } = useInlineUrl(file);
  const [allowsScripts, setAllowsScripts] = useState(isChosen);
  const mayHaveScripts = useContent("scripts", file, async (signal) => {
    if ((file.artifact.size ?? 0) > SCRIPT_SEARCH_BYTES) return true;
    return SCRIPT.test((await readHead(file, SCRIPT_SEARCH_BYTES, signal)).text);
  });
  const runScripts = () => {
    setAllowsScripts(true);
    // A frame's sandbox changes only when it loads again, and its URL may have expired.
    renew();
  };
  const frame = (src: string) =>
    formatOf(file.artifact) === "svg" ? (
      <div class={styles.stage}>
        <SvgFrame file={file} src={src} allowsScripts={allowsScripts} />
      </div>
    ) : (
      <div class={styles.page}>
        <Frame file={file} src={src} allowsScripts={allowsScripts} />
      </div>
    );
  return (
    <>
      <Loaded query={url}>{frame}</Loaded>
      <TableFooter>
        {!allowsScripts && (mayHaveScripts.data || mayHaveScripts.error) ? (
          <>
            <span>Scripts are off, so content may be missing.</span>
            <Button small icon={Play} onClick={runScripts}>
              Run scripts
            </Button>
          </>
        ) : (
          <>
            <span class={styles.sandbox}>
              <ShieldCheck aria-hidden />
              Sandboxed, with no access to your session
            </span>
            <Button variant="quiet" small icon={RotateCw} label="Reload preview" onClick={renew} />
          </>
        )}
      </TableFooter>
    </>
  );
}

/** An SVG file within a document. Like any image, it runs no scripts. */
export function EmbeddedSvg({ file }: { file: StoredFile }) {
  const { url } = useInlineUrl(file);
  return <Loaded query={url}>{(src) => <SvgFrame file={file} src={src} />}</Loaded>;
}

interface FrameProps {
  file: StoredFile;
  src: string;
  allowsScripts?: boolean;
}

function Frame({ file, src, allowsScripts, style }: FrameProps & { style?: CSSProperties }) {
  return (
    <iframe
      // Never add `allow-same-origin`: the artifact could read the token.
      sandbox={allowsScripts ? "allow-scripts" : ""}
      referrerpolicy="no-referrer"
      class={styles.frame}
      style={style}
      title={`Preview of ${file.artifact.path}`}
      src={src}
    />
  );
}

function SvgFrame(frame: FrameProps) {
  const { file } = frame;
  const size = useContent("SVG size", file, async (signal) =>
    svgSize((await readHead(file, SVG_HEAD_BYTES, signal)).text),
  );
  return <Parsed query={size}>{(size) => <FittedFrame {...frame} {...size} />}</Parsed>;
}

/** A document does not shrink to fit its frame, so the frame has its full size and is scaled. */
function FittedFrame({ width, height, ...frame }: FrameProps & Size) {
  const box = useRef<HTMLDivElement>(null);
  const scale = String(useSize(box).width / width);
  const maxWidth = `min(${width}px, var(--preview-height) * ${width / height})`;
  return (
    <div ref={box} class={styles.fitted} style={{ maxWidth, aspectRatio: `${width} / ${height}` }}>
      <Frame {...frame} style={{ width: `${width}px`, height: `${height}px`, scale }} />
    </div>
  );
}
