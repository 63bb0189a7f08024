import { readHead, type StoredFile, useContent } from "../content";
import { parseCsv } from "./csv";
import { DataTable } from "./DataTable";
import { Parsed } from "./NoPreview";
import { isBinary } from "./text";

const HEAD_BYTES = 256 * 1024;

export function CsvPreview(file: StoredFile) {
  const { artifact } = file;
  const table = useContent("CSV preview", file, async (signal) => {
    const head = await readHead(file, HEAD_BYTES, signal);
    if (isBinary(head.text)) throw new Error("it is not text in UTF-8");
    return parseCsv(head, /\.tsv$/i.test(artifact.path ?? "") ? "\t" : undefined);
  });
  return (
    <Parsed query={table}>{(table) => <DataTable artifact={artifact} table={table} />}</Parsed>
  );
}
