import Papa from "papaparse";
import type { Head } from "../content";
import { clip, MAX_COLUMNS, MAX_ROWS, type TableHead } from "./table";

/** The first row names the columns. Without a delimiter, it is guessed. */
export function parseCsv({ text, isTruncated }: Head, delimiter?: string): TableHead {
  const [header = [], ...rows] = Papa.parse<string[]>(text, {
    delimiter,
    skipEmptyLines: true,
  }).data;
  if (isTruncated) rows.pop();
  const shown = rows.slice(0, MAX_ROWS);
  const columnCount = Math.max(header.length, ...shown.map((row) => row.length));
  const columns = Array.from({ length: Math.min(columnCount, MAX_COLUMNS) }, (_, index) => {
    const cells = shown.map((row) => clip(row[index] ?? ""));
    const isNumeric = cells.some(Boolean) && cells.every((cell) => !Number.isNaN(Number(cell)));
    return { name: clip(header[index] ?? ""), isNumeric, cells };
  });
  return {
    columns,
    shownRowCount: shown.length,
    rowCount: isTruncated ? undefined : rows.length,
    columnCount: isTruncated && rows.length === 0 ? undefined : columnCount,
  };
}
