import { useMemo } from "preact/hooks";
import { classes } from "@/lib/classes";
import styles from "./AnsiText.module.css";
import { type Span, toSpans } from "./spans";

const isExact = (color: string) => color.startsWith("rgb");

/** A bright colour without a variable of its own looks like the normal one. */
const toCss = (color?: string) =>
  color && !isExact(color)
    ? `var(--ansi-${color}, var(--ansi-${color.replace("bright-", "")}))`
    : color;

function renderSpan({ text, color, background, decorations, isMatch }: Span) {
  const names = classes(
    color && (isExact(color) ? styles.exact : styles.named),
    background && styles.background,
    ...decorations.map((decoration) => styles[decoration]),
  );
  const content = isMatch ? <mark>{text}</mark> : text;
  if (!names) return content;
  return (
    <span class={names} style={{ "--ink": toCss(color), "--paper": toCss(background) }}>
      {content}
    </span>
  );
}

/** One line of output in its colours, with the matches of `pattern` marked. */
export function AnsiText({ text, pattern }: { text: string; pattern?: RegExp }) {
  return useMemo(
    () => <span class={styles.text}>{toSpans(text, pattern).map(renderSpan)}</span>,
    [text, pattern],
  );
}
