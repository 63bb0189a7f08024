import { useEffect, useLayoutEffect, useMemo, useRef, useState } from "preact/hooks";
import { classes } from "@/lib/classes";
import { plural } from "@/lib/format";
import { CopyButton } from "./Button";
import styles from "./Code.module.css";
import { ScrollArea } from "./Page";
import { TableFooter } from "./Table";

const MAX_CHARACTERS = 300_000;
const MAX_LINES = 20_000;
/** Highlighting blocks the page, and takes quadratic time on some texts. */
const MAX_HIGHLIGHTED_CHARACTERS = 100_000;
/** A text with longer lines counts as minified. */
const MAX_LINE_LENGTH = 2000;
const LINES_ABOVE_MARKER = 3;

interface Props {
  text: string;
  /** A language of highlight.js. By default, the extension of `path` selects it. */
  language?: string;
  path?: string;
  lineNumbers?: boolean;
  /** The line to mark and to scroll to, counting from 1. */
  line?: number;
}

/** Source text for a flush `Card`. */
export function Code({ text, path, language = path?.split(".").at(-1), lineNumbers, line }: Props) {
  const { shown, numbers, isMinified, isCut } = useMemo(() => layOut(text), [text]);
  const isPlain = isMinified || shown.length > MAX_HIGHLIGHTED_CHARACTERS;
  const html = useHighlighted(shown, isPlain ? undefined : language);
  return (
    <div class={styles.code}>
      <ScrollArea label={path ?? "Code"} class={styles.scroll}>
        <div class={classes(styles.lines, isMinified && styles.wrapped)}>
          {line && !isMinified ? <Marker line={line} /> : null}
          {lineNumbers && !isMinified && (
            <pre class={styles.numbers} aria-hidden>
              {numbers}
            </pre>
          )}
          {html === undefined ? (
            <pre class={styles.text}>{shown}</pre>
          ) : (
            <pre class={styles.text} dangerouslySetInnerHTML={{ __html: html }} />
          )}
        </div>
      </ScrollArea>
      <span class={styles.copy}>
        <CopyButton text={text} label={`Copy ${path ?? "the code"}`} />
      </span>
      {isCut && (
        <TableFooter>{plural(text.length - shown.length, "more character")} not shown</TableFooter>
      )}
    </div>
  );
}

function layOut(text: string) {
  const whole = text.replace(/\r\n?/g, "\n").replace(/\n$/, "");
  const lines = whole.slice(0, MAX_CHARACTERS).split("\n", MAX_LINES);
  const shown = lines.join("\n");
  return {
    shown,
    numbers: lines.map((_, index) => index + 1).join("\n"),
    isMinified: lines.some(({ length }) => length > MAX_LINE_LENGTH),
    isCut: shown.length < whole.length,
  };
}

function useHighlighted(text: string, language?: string): string | undefined {
  const [module, setModule] = useState<typeof import("@/lib/highlight")>();
  useEffect(() => {
    // Without the module, the text stays plain.
    if (language) import("@/lib/highlight").then(setModule, () => {});
  }, [language]);
  return useMemo(
    () => (language ? module?.highlight(text, language) : undefined),
    [module, text, language],
  );
}

function Marker({ line }: { line: number }) {
  const marker = useRef<HTMLSpanElement>(null);
  useLayoutEffect(() => {
    // `scrollIntoView` would also scroll the page.
    const top = (line - 1 - LINES_ABOVE_MARKER) * (marker.current?.offsetHeight ?? 0);
    marker.current?.closest("[role=group]")?.scrollTo({ top });
  }, [line]);
  return <span ref={marker} class={styles.marker} style={{ "--line": line }} />;
}
