import { readRange, type StoredFile, useContent } from "../content";
import { DataTable } from "./DataTable";
import { Parsed } from "./NoPreview";
import type { TableHead } from "./table";
import { parseIn } from "./worker";

export function ParquetPreview(file: StoredFile) {
  const { artifact } = file;
  const table = useContent("Parquet preview", file, (signal) => {
    const worker = new Worker(new URL("./parquet.worker.ts", import.meta.url), { type: "module" });
    return parseIn<TableHead>(worker, artifact.size, signal, (range) =>
      readRange(file, range, signal),
    );
  });
  return (
    <Parsed query={table}>{(table) => <DataTable artifact={artifact} table={table} />}</Parsed>
  );
}
