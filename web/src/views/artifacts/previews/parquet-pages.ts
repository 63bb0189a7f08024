// Reads the first pages of a column chunk. hyparquet would read all of a chunk that has no page
// index, which can be hundreds of megabytes.

import type { ColumnMetaData, PageHeader } from "hyparquet";
import { parquetHeader } from "hyparquet/src/column.js";
import type { Read } from "./worker";

const MIB = 1024 * 1024;
/** Enough for the header of a page, and often for the page itself. */
const LOOKAHEAD_BYTES = 64 * 1024;
/** The header of a page of lists may count only their items, so this much is read to have rows. */
const LIST_BYTES = MIB;
const BYTES_PER_VALUE = 8;

/** What one preview may download, and what it may become in memory. */
export class Budget {
  private stored = 48 * MIB;
  private decoded = 256 * MIB;

  /** Reserves room for a page, before it is read. False if there is not enough. */
  admit(header: PageHeader): boolean {
    const { compressed_page_size: stored, uncompressed_page_size: uncompressed } = header;
    const page =
      header.data_page_header ?? header.data_page_header_v2 ?? header.dictionary_page_header;
    const valueCount = page?.num_values ?? 0;
    if (![stored, uncompressed, valueCount].every((count) => count >= 0)) {
      throw new Error("a page has an invalid size");
    }
    const decoded = uncompressed + BYTES_PER_VALUE * valueCount;
    if (stored > this.stored || decoded > this.decoded) return false;
    this.stored -= stored;
    this.decoded -= decoded;
    return true;
  }
}

export interface Pages {
  view: DataView;
  /** The pages are the whole chunk. */
  isComplete: boolean;
}

interface Request {
  chunk: ColumnMetaData;
  rowCount: number;
  isRepeated: boolean;
}

/** The pages with the first rows of a chunk; undefined if they exceed the budget. */
export async function readFirstPages(
  { chunk, rowCount, isRepeated }: Request,
  read: Read,
  budget: Budget,
): Promise<Pages | undefined> {
  const start = Number(chunk.dictionary_page_offset || chunk.data_page_offset);
  const size = Number(chunk.total_compressed_size);
  let bytes = new Uint8Array();
  const extendTo = async (length: number) => {
    if (Math.min(length, size) <= bytes.length) return;
    const end = Math.min(length + LOOKAHEAD_BYTES, size);
    const more = new Uint8Array(await read([start + bytes.length, start + end]));
    const joined = new Uint8Array(bytes.length + more.length);
    joined.set(bytes);
    joined.set(more, bytes.length);
    bytes = joined;
  };

  let [offset, valueCount] = [0, 0];
  while (offset < size && (valueCount < rowCount || (isRepeated && offset < LIST_BYTES))) {
    await extendTo(offset + LOOKAHEAD_BYTES / 2);
    const reader = { view: new DataView(bytes.buffer), offset };
    const header = parquetHeader(reader);
    if (!budget.admit(header)) return undefined;
    offset = reader.offset + header.compressed_page_size;
    valueCount += (header.data_page_header ?? header.data_page_header_v2)?.num_values ?? 0;
    await extendTo(offset);
  }
  return { view: new DataView(bytes.buffer, 0, offset), isComplete: offset >= size };
}
