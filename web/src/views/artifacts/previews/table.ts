// The start of a table, from a file of any format.

import { formatCount, plural } from "@/lib/format";

export const MAX_ROWS = 100;
export const MAX_COLUMNS = 100;
export const MAX_CELL_LENGTH = 200;

export interface Column {
  name: string;
  type?: string;
  isNumeric: boolean;
  /** Undefined if reading them has failed, or would have exceeded a limit. */
  cells?: (string | null)[];
  /** Why reading the cells has failed. */
  error?: string;
}

export interface TableHead {
  columns: Column[];
  shownRowCount: number;
  /** The counts of the whole file, if they are known without reading all of it. */
  rowCount?: number;
  columnCount?: number;
}

export const clip = (text: string) =>
  text.length > MAX_CELL_LENGTH ? `${text.slice(0, MAX_CELL_LENGTH)}…` : text;

/** `First 100 of 2,500 rows · 8 columns`. */
export function describeExtent({ columns, shownRowCount, rowCount, columnCount }: TableHead) {
  const part = (shown: number, total: number | undefined, noun: string) => {
    if (total === undefined) return `first ${plural(shown, noun)}`;
    return `${shown < total ? `first ${formatCount(shown)} of ` : ""}${plural(total, noun)}`;
  };
  return `${part(shownRowCount, rowCount, "row")} · ${part(columns.length, columnCount, "column")}`;
}
