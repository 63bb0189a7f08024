// The schema and the first rows of a Parquet file.

import {
  type Compressors,
  type FileMetaData,
  parquetMetadata,
  parquetSchema,
  type RowGroup,
  type SchemaTree,
} from "hyparquet";
import { assembleColumn } from "hyparquet/src/assemble.js";
import { readColumn } from "hyparquet/src/column.js";
import { DEFAULT_PARSERS } from "hyparquet/src/convert.js";
import { getMaxRepetitionLevel, getTreePath, isFlatColumn } from "hyparquet/src/schema.js";
import { formatSize } from "@/lib/format";
import { Budget, readFirstPages } from "./parquet-pages";
import {
  formatTimestamp,
  formatValue,
  integerFormat,
  isNumericType,
  typeName,
} from "./parquet-values";
import { type Column, clip, MAX_COLUMNS, MAX_ROWS, type TableHead } from "./table";
import type { Read } from "./worker";

/** Both ends of the file are read at once. They hold all that is needed of a small file. */
const END_BYTES = 512 * 1024;
const MAX_FOOTER_BYTES = 16 * 1024 * 1024;
/** The length of the footer and the signature. */
const TRAILER_BYTES = 8;
const MAX_ROW_GROUPS = 10;
/** Leaves two of the browser's six connections to the rest of the page. */
const PARALLEL_COLUMNS = 4;

const PARSERS = {
  ...DEFAULT_PARSERS,
  timestampFromMicroseconds: (ticks: bigint) => formatTimestamp(ticks, "MICROS"),
  timestampFromNanoseconds: (ticks: bigint) => formatTimestamp(ticks, "NANOS"),
};

/** A page can have a million values. These return functions, so that only those shown are parsed. */
const DEFERRED_PARSERS = {
  ...PARSERS,
  ...Object.fromEntries(
    Object.entries(PARSERS).map(([name, parse]) => [name, (raw: never) => () => parse(raw)]),
  ),
};

/** Within a list or a struct, a value is formatted only if it is shown, or is the key of a map. */
const lazyText = (format: () => string) => ({ toJSON: format, toString: format });

const NESTED_PARSERS = {
  ...PARSERS,
  timestampFromMicroseconds: (ticks: bigint) => lazyText(() => formatTimestamp(ticks, "MICROS")),
  timestampFromNanoseconds: (ticks: bigint) => lazyText(() => formatTimestamp(ticks, "NANOS")),
};

class Unsupported extends Error {}

interface Source {
  read: Read;
  schema: SchemaTree;
  groups: RowGroup[];
  compressors?: Compressors;
  budget: Budget;
}

export async function readParquet(size: number, read: Read): Promise<TableHead> {
  try {
    return await readTable(size, await withCachedEnds(size, read));
  } catch (error) {
    if (error instanceof Unsupported) throw error;
    throw new Error(describeFailure(error));
  }
}

function describeFailure(error: unknown): string {
  const detail = error instanceof Error ? clip(error.message) : error;
  return `it is damaged, or uses an unsupported feature (${detail})`;
}

async function withCachedEnds(size: number, read: Read): Promise<Read> {
  const starts = new Set([0, Math.max(0, size - END_BYTES)]);
  const parts = await Promise.all(
    [...starts].map(async (at) => ({ at, bytes: await read([at, at + END_BYTES]) })),
  );
  return async ([start, end]) => {
    if (!(start >= 0 && start < end && end <= size)) throw new Error("an offset is out of range");
    const part = parts.find(({ at, bytes }) => start >= at && end <= at + bytes.byteLength);
    return part ? part.bytes.slice(start - part.at, end - part.at) : read([start, end]);
  };
}

async function readTable(size: number, read: Read): Promise<TableHead> {
  const metadata = await readMetadata(size, read);
  const schema = parquetSchema(metadata);
  const groups = metadata.row_groups.filter((group) => group.num_rows > 0).slice(0, MAX_ROW_GROUPS);
  const compressors = await loadCompressors(groups);
  const source = { read, schema, groups, compressors, budget: new Budget() };

  const columns: Column[] = [];
  const fields = schema.children.slice(0, MAX_COLUMNS).entries();
  const readRemainingFields = async () => {
    for (const [index, field] of fields) {
      const type = typeName(field);
      const content = await readCells(source, field).then(
        (cells) => ({ cells }),
        (error) => ({ error: describeFailure(error) }),
      );
      columns[index] = {
        name: clip(field.element.name),
        type,
        isNumeric: isNumericType(type),
        ...content,
      };
    }
  };
  await Promise.all(Array.from({ length: PARALLEL_COLUMNS }, readRemainingFields));
  return {
    columns,
    shownRowCount: Math.max(0, ...columns.map(({ cells }) => cells?.length ?? 0)),
    rowCount: Number(metadata.num_rows),
    columnCount: schema.children.length,
  };
}

async function readMetadata(size: number, read: Read): Promise<FileMetaData> {
  const trailer = await read([Math.max(0, size - TRAILER_BYTES), size]);
  if (new TextDecoder().decode(trailer.slice(4)) !== "PAR1") {
    throw new Unsupported("it is not a Parquet file, or is incomplete or encrypted");
  }
  const length = new DataView(trailer).getUint32(0, true);
  if (length > MAX_FOOTER_BYTES) {
    throw new Unsupported(`its metadata is too large (${formatSize(length)})`);
  }
  return parquetMetadata(await read([size - TRAILER_BYTES - length, size]));
}

async function loadCompressors(groups: RowGroup[]): Promise<Compressors | undefined> {
  const codecs = groups.flatMap(({ columns }) => columns.map((chunk) => chunk.meta_data?.codec));
  if (codecs.every((codec) => codec === "UNCOMPRESSED" || codec === "SNAPPY")) return undefined;
  const { compressors, decompressZstd } = await import("hyparquet-compressors").catch(() => {
    throw new Unsupported("the code for its compression could not be loaded. Reload the page");
  });
  // By default, the output would grow beyond the size that the budget has admitted.
  return { ...compressors, ZSTD: (input, size) => decompressZstd(input, new Uint8Array(size)) };
}

/** Undefined if even the first row exceeds the budget. */
async function readCells(source: Source, field: SchemaTree): Promise<Column["cells"]> {
  const cells: (string | null)[] = [];
  for (const group of source.groups) {
    const wanted = Math.min(MAX_ROWS - cells.length, Number(group.num_rows));
    const values = await readValues(source, field, group, wanted);
    cells.push(...values.map((value) => formatValue(value, field.element)));
    if (cells.length === 0) return undefined;
    if (values.length < wanted || cells.length === MAX_ROWS) break;
  }
  return cells;
}

/** The first values of a field in a row group. There are fewer if the budget runs out. */
async function readValues(source: Source, field: SchemaTree, group: RowGroup, wanted: number) {
  const { read, schema, compressors, budget } = source;
  const groupRows = Number(group.num_rows);
  const selection = { groupStart: 0, groupRows, selectStart: 0, selectEnd: wanted };
  const chunks = group.columns.flatMap(({ meta_data: chunk }) =>
    chunk?.path_in_schema[0] === field.element.name ? chunk : [],
  );
  if (chunks.length > MAX_COLUMNS) return [];

  const leaves = new Map<string, ReturnType<typeof readColumn>>();
  let rowCount = wanted;
  for (const chunk of chunks) {
    const { type, codec, path_in_schema: pathInSchema } = chunk;
    const schemaPath = getTreePath(schema, pathInSchema);
    const isRepeated = getMaxRepetitionLevel(schemaPath.slice(1)) > 0;
    const pages = await readFirstPages({ chunk, rowCount, isRepeated }, read, budget);
    if (!pages) return [];
    const { element: annotated } = schemaPath.at(-1) ?? field;
    const format = integerFormat(annotated);
    // With the annotation, hyparquet would round a decimal to a double.
    const element = format ? { ...annotated, converted_type: undefined } : annotated;
    const isFlat = isFlatColumn(schemaPath);
    const decoder = { pathInSchema, type, element, schemaPath, codec, compressors, utf8: false };
    const leaf = readColumn({ view: pages.view, offset: 0 }, selection, {
      ...decoder,
      parsers: isFlat ? DEFERRED_PARSERS : NESTED_PARSERS,
    });
    if (isFlat) {
      const values = leaf.data.flatMap((page) => Array.from<unknown>(page.slice(0, wanted)));
      return values
        .slice(0, wanted)
        .map((value) => (typeof value === "function" ? value() : value))
        .map((value) => (format && value !== null ? format(value) : value));
    }
    if (format) {
      leaf.data = leaf.data.map((page) => Array.from(page, (raw) => lazyText(() => format(raw))));
    }
    leaves.set(pathInSchema.join("."), leaf);
    // The last list may continue on the next page.
    const partialRows = isRepeated && !pages.isComplete ? 1 : 0;
    rowCount = Math.min(rowCount, (leaf.numRows ?? 0) - partialRows);
  }
  return assembleColumn(field, leaves, PARSERS, 0, Math.max(0, rowCount)) as unknown[];
}
