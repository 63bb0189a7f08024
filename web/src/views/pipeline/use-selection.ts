import { useRef } from "preact/hooks";
import { updateQuery, useRoute } from "@/lib/router";
import { contains, formatRange, parseRange, type Range, rangeBetween, toggle } from "./ranges";

export type Selection = ReturnType<typeof useSelection>;

/** The partitions among `keys` that are selected for a backfill. The range is in the URL. */
export function useSelection(keys: string[]) {
  const range = parseRange(useRoute().query.selected);
  const dragStart = useRef<string | undefined>(undefined);
  const select = (next?: Range) => updateQuery({ selected: next && formatRange(next) });

  /** Moves the end of the range at which the user is, and keeps the other one. */
  const extend = (from: string, to: string) => {
    let anchor = from;
    if (from === range?.[0]) anchor = range[1];
    if (from === range?.[1]) anchor = range[0];
    select(rangeBetween(anchor, to));
  };

  const checkbox = (key: string) => ({
    checked: contains(range, key),
    onClick: ({ shiftKey }: MouseEvent) =>
      select(
        shiftKey && contains(range, key) ? [range?.[0] ?? key, key] : toggle(range, key, keys),
      ),
    onPointerDown: () => {
      dragStart.current = key;
      const end = () => {
        dragStart.current = undefined;
      };
      addEventListener("pointerup", end, { once: true });
    },
    onPointerEnter: ({ buttons, pointerType }: PointerEvent) => {
      // A finger scrolls the grid instead.
      if (!dragStart.current || buttons !== 1 || pointerType === "touch") return;
      select(rangeBetween(dragStart.current, key));
    },
  });

  const selected = keys.filter((key) => contains(range, key));
  return { selected, checkbox, extend, clear: () => select() };
}
