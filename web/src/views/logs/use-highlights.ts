import { useEffect, useLayoutEffect, useMemo, useRef } from "preact/hooks";
import { useRoute } from "@/lib/router";
import type { Tone } from "@/lib/states";
import type { Log } from "./log";
import { findLastLine, toErrorPattern } from "./search";
import type { Matches } from "./use-search";
import type { VirtualRows } from "./use-virtual-rows";

/**
 * Highlights the line in the URL, the current match and the error line, and scrolls to each as it
 * appears or changes. When the log opens, they take precedence in this order.
 */
export function useHighlights(log: Log, rows: VirtualRows, matches?: Matches, errorLine?: string) {
  const { line, find } = useRoute().query;
  const { reveal, scrollTo } = rows;

  const lineIndex = Number(line) - 1;
  const linked = Number.isInteger(lineIndex) && lineIndex >= 0 && lineIndex < log.count;
  useLayoutEffect(() => {
    if (linked) reveal(lineIndex);
  }, [linked, lineIndex, reveal]);

  const linkedSearch = useRef(line && find);
  if (linkedSearch.current !== find) linkedSearch.current = undefined;
  const { line: matchIndex, moves = 0, pattern } = matches ?? {};
  const target = pattern && (moves > 0 || !linkedSearch.current) ? matchIndex : undefined;
  const { ref: scroller } = rows.scrollerProps;
  // biome-ignore lint/correctness/useExhaustiveDependencies: Enter also returns to the only match
  useEffect(() => {
    if (target === undefined) return;
    reveal(target);
    // Its row may be wider or taller than the view.
    const frame = requestAnimationFrame(() =>
      scroller.current
        ?.querySelector('[data-tone="warning"] mark')
        ?.scrollIntoView({ block: "nearest" }),
    );
    return () => cancelAnimationFrame(frame);
  }, [target, moves, pattern, reveal, scroller]);

  const errorIndex = useMemo(() => {
    const errorPattern = toErrorPattern(errorLine);
    return errorPattern && findLastLine(log, errorPattern);
  }, [log, errorLine]);
  const isUndisturbed = useRef(true);
  isUndisturbed.current = rows.isFollowing && !line && !find;
  useLayoutEffect(() => {
    if (errorIndex !== undefined && isUndisturbed.current) scrollTo(errorIndex);
  }, [errorIndex, scrollTo]);

  const toneOf = (index: number): Tone | undefined => {
    if (index === matchIndex) return "warning";
    if (index === errorIndex) return "danger";
    return index === lineIndex ? "accent" : undefined;
  };
  return { toneOf, errorIndex };
}
