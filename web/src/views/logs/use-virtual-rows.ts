// Scrolling through millions of rows of any height. The libraries for virtual lists lay out every
// row at its true offset, which ends at the maximum height of an element.
//
// Here, the position is a row and its distance from the top edge. The rows around it are rendered
// between two spacers that only estimate the rest, and the scroll offset is corrected to suit.

import { useCallback, useLayoutEffect, useRef, useState } from "preact/hooks";
import { useSize } from "@/lib/hooks";

/** Of a row that does not wrap; as in the style sheet. */
const ROW_HEIGHT = 20;
/** Firefox allows 17 million pixels, and Chrome 11 million on the densest screens. */
const MAX_HEIGHT = 8_000_000;
/** The rendered rows change in steps of this many, and extend at least as far beyond each edge. */
const OVERSCAN = 24;
const END_TOLERANCE = 2;

interface Position {
  index: number;
  /** The pixels from the top of the row down to the top edge. */
  offset: number;
}

const rowsOf = (list: HTMLElement | null) => [...(list?.children ?? [])] as HTMLElement[];
const bottomOf = (row: HTMLElement) => row.offsetTop + row.offsetHeight;

/** `scroller` must be the offset parent of `list`, whose children are the rows `first` to `end`. */
export function useVirtualRows(count: number) {
  const scroller = useRef<HTMLDivElement>(null);
  const list = useRef<HTMLDivElement>(null);
  const { height } = useSize(scroller);
  // Without a position, it follows the end.
  const [position, setPosition] = useState<Position>();
  // Tells the user's scrolling from that of this hook.
  const knownScrollTop = useRef(0);

  const visibleCount = Math.ceil(height / ROW_HEIGHT);
  const top = Math.max(0, Math.min(position?.index ?? count, count - visibleCount));
  const first = Math.max(0, top - (top % OVERSCAN) - OVERSCAN - visibleCount);
  const end = Math.min(count, top - (top % OVERSCAN) + 2 * (OVERSCAN + visibleCount));
  const estimate = Math.min(ROW_HEIGHT, MAX_HEIGHT / count);

  useLayoutEffect(() => {
    const element = scroller.current;
    if (!element) return;
    const row = position && rowsOf(list.current)[position.index - first];
    const scrollTop = row ? row.offsetTop + position.offset : element.scrollHeight;
    // Setting it needlessly would stop the browser's smooth scrolling.
    if (Math.abs(scrollTop - knownScrollTop.current) < 1) return;
    element.scrollTop = scrollTop;
    knownScrollTop.current = element.scrollTop;
  });

  const positionAt = (scrollTop: number): Position => {
    const rows = rowsOf(list.current);
    const found = rows.findIndex((row) => bottomOf(row) > scrollTop);
    const row = rows[found];
    if (row && (row.offsetTop <= scrollTop || first === 0)) {
      return { index: first + found, offset: scrollTop - row.offsetTop };
    }
    const fromEnd = ((scroller.current?.scrollHeight ?? 0) - scrollTop) / estimate;
    return { index: Math.floor(row ? scrollTop / estimate : count - fromEnd), offset: 0 };
  };

  const onScroll = () => {
    if (!scroller.current) return;
    const { scrollTop, scrollHeight, clientHeight } = scroller.current;
    if (scrollTop === knownScrollTop.current) return;
    knownScrollTop.current = scrollTop;
    const isAtEnd = scrollHeight - scrollTop - clientHeight < END_TOLERANCE;
    setPosition(isAtEnd ? undefined : positionAt(scrollTop));
  };

  const follow = () => setPosition(undefined);

  // The corrections would stop the browser's animation to either end halfway.
  const onKeyDown = (event: KeyboardEvent) => {
    if (event.key !== "Home" && event.key !== "End") return;
    event.preventDefault();
    setPosition(event.key === "Home" ? { index: 0, offset: -ROW_HEIGHT } : undefined);
  };

  const rendered = useRef({ first, positionAt });
  rendered.current = { first, positionAt };

  /** Scrolls to a row, which then stays in view when the size changes. */
  const scrollTo = useCallback((index: number) => {
    setPosition({ index, offset: -Math.round((scroller.current?.clientHeight ?? 0) / 3) });
  }, []);

  /** Stops following, and scrolls to a row unless it is in view. */
  const reveal = useCallback(
    (index: number) => {
      const { scrollTop = 0, clientHeight = 0 } = scroller.current ?? {};
      const row = rowsOf(list.current)[index - rendered.current.first];
      const isInView =
        row && row.offsetTop >= scrollTop && bottomOf(row) <= scrollTop + clientHeight;
      if (isInView) setPosition(rendered.current.positionAt(scrollTop));
      else scrollTo(index);
    },
    [scrollTo],
  );

  return {
    first,
    end,
    /** The index of the row at the top edge. */
    top,
    isFollowing: !position,
    follow,
    scrollTo,
    reveal,
    scrollerProps: { ref: scroller, onScroll, onKeyDown },
    listProps: {
      ref: list,
      style: {
        paddingTop: `${Math.round(first * estimate)}px`,
        paddingBottom: `${Math.round((count - end) * estimate)}px`,
      },
    },
  };
}

export type VirtualRows = ReturnType<typeof useVirtualRows>;
