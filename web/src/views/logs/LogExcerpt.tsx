import { useLayoutEffect, useMemo, useRef } from "preact/hooks";
import { ScrollArea } from "@/components/Page";
import { classes } from "@/lib/classes";
import { AnsiText } from "./AnsiText";
import { collapseRedraws, inheritStyles, plainText } from "./escapes";
import styles from "./Lines.module.css";
import { toErrorPattern } from "./search";

/** A few lines of output for a flush Card. It opens at the error line, or else at the end. */
export function LogExcerpt({ text, errorLine }: { text: string; errorLine?: string }) {
  const lines = useMemo(() => inheritStyles(collapseRedraws(text.trimEnd()).split("\n")), [text]);
  const pattern = toErrorPattern(errorLine);
  const errorIndex = lines.findLastIndex((line) => pattern && plainText(line).match(pattern));
  const list = useRef<HTMLDivElement>(null);
  useLayoutEffect(() => {
    const row = list.current?.children[errorIndex < 0 ? lines.length - 1 : errorIndex];
    const area = list.current?.parentElement;
    if (area && row instanceof HTMLElement) area.scrollTop = row.offsetTop - area.clientHeight / 2;
  }, [lines, errorIndex]);
  return (
    <ScrollArea label="Last lines of output" class={classes(styles.lines, styles.excerpt)}>
      <div ref={list}>
        {lines.map((line, index) => (
          <div
            key={index}
            class={styles.line}
            data-tone={index === errorIndex ? "danger" : undefined}
          >
            <AnsiText text={line} />
          </div>
        ))}
      </div>
    </ScrollArea>
  );
}
