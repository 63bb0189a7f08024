import { useState } from "preact/hooks";

interface Position {
  row: number;
  column: number;
}

export type CellAttributes = ReturnType<ReturnType<typeof useGridNavigation>["cell"]>;

const positionOf = ({ dataset }: HTMLElement): Position => ({
  row: Number(dataset.row),
  column: Number(dataset.column),
});

/** The cell to which a key moves the focus. Empty cells are skipped. */
function destination(grid: HTMLElement, from: HTMLElement, key: string) {
  const axis = key === "ArrowUp" || key === "ArrowDown" ? "column" : "row";
  const line = [...grid.querySelectorAll<HTMLElement>(`[data-${axis}="${from.dataset[axis]}"]`)];
  const index = line.indexOf(from);
  const targets: Record<string, number> = {
    ArrowLeft: index - 1,
    ArrowUp: index - 1,
    ArrowRight: index + 1,
    ArrowDown: index + 1,
    Home: 0,
    End: line.length - 1,
  };
  const target = targets[key];
  return target === undefined ? undefined : (line[target] ?? from);
}

/** Makes a grid one tab stop, within which the arrow keys, Home and End move the focus. */
export function useGridNavigation(
  fallback: Position,
  exists: (position: Position) => boolean,
  onMove: (from: Position, to: Position, event: KeyboardEvent) => void,
) {
  const [focused, setFocused] = useState<Position>();
  const active = focused && exists(focused) ? focused : fallback;
  const cell = (row: number, column: number) => ({
    "data-row": row,
    "data-column": column,
    tabIndex: row === active.row && column === active.column ? 0 : -1,
    onFocus: () => setFocused({ row, column }),
  });
  const onKeyDown = (event: KeyboardEvent & { currentTarget: HTMLElement }) => {
    const { target: from, currentTarget: grid } = event;
    if (!(from instanceof HTMLElement) || event.altKey || event.metaKey) return;
    const to = destination(grid, from, event.key);
    if (!to) return;
    event.preventDefault();
    to.focus();
    onMove(positionOf(from), positionOf(to), event);
  };
  return { cell, onKeyDown };
}
