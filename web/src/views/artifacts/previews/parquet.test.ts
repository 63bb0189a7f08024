import { gzipSync } from "node:zlib";
import { expect, test } from "@playwright/test";
import { type ParquetWriteOptions, parquetWriteBuffer } from "hyparquet-writer";
import { readParquet } from "./parquet";

const range = (length: number) => Array.from({ length }, (_, index) => index);

async function preview(file: ArrayBuffer) {
  let bytesRead = 0;
  const table = await readParquet(file.byteLength, async ([start, end]) => {
    bytesRead += end - start;
    return file.slice(start, end);
  });
  return { ...table, bytesRead };
}

const previewOf = (options: Omit<ParquetWriteOptions, "writer">) =>
  preview(parquetWriteBuffer(options));

test("values are shown by their type, across row groups", async () => {
  const { columns } = await previewOf({
    rowGroupSize: 1,
    codec: "GZIP",
    compressors: { GZIP: (bytes) => gzipSync(bytes) },
    columnData: [
      { name: "id", type: "INT64", data: [2n ** 60n, null] },
      { name: "share", type: "FLOAT", data: [0.1, 2] },
      { name: "at", type: "TIMESTAMP", data: [new Date(0), new Date(1500)] },
      { name: "raw", type: "BYTE_ARRAY", data: [Uint8Array.of(0, 255), Uint8Array.of(97)] },
    ],
  });
  expect(columns.map(({ type, cells = [] }) => [type, ...cells])).toEqual([
    ["int64", "1152921504606846976", null],
    ["float", "0.1", "2"],
    ["timestamp", "1970-01-01 00:00:00", "1970-01-01 00:00:01.500"],
    ["binary", "2 bytes", "a"],
  ]);
});

for (const type of ["INT32", "INT64", "FIXED_LEN_BYTE_ARRAY", "BYTE_ARRAY"] as const) {
  test(`decimals are exact in ${type}, also in lists`, async () => {
    const [precision, large, text] =
      type === "INT32"
        ? [9, 123456789n, "1234567.89"]
        : [18, 123456789012345678n, "1234567890123456.78"];
    const decimal = {
      type,
      type_length: type === "FIXED_LEN_BYTE_ARRAY" ? 9 : undefined,
      converted_type: "DECIMAL",
      repetition_type: "OPTIONAL",
      precision,
      scale: 2,
    } as const;
    const data = [large, -large, -5n, 0n, null];
    const { columns } = await previewOf({
      schema: [
        { name: "root", num_children: 2 },
        { name: "price", ...decimal },
        { name: "prices", converted_type: "LIST", repetition_type: "OPTIONAL", num_children: 1 },
        { name: "list", repetition_type: "REPEATED", num_children: 1 },
        { name: "element", ...decimal },
      ],
      columnData: [
        { name: "price", data },
        { name: "prices", data: data.map(() => data) },
      ],
    });
    const expected = [text, `-${text}`, "-0.05", "0.00", null];
    expect(columns[0]?.cells).toEqual(expected);
    expect(columns[1]?.cells?.[0]).toBe(JSON.stringify(expected));
  });
}

test("timestamps and times keep their precision", async () => {
  const column = (type: "TIMESTAMP" | "TIME", unit: "MICROS" | "NANOS") =>
    ({
      name: type + unit,
      type: "INT64",
      repetition_type: "REQUIRED",
      logical_type: { type, unit, isAdjustedToUTC: true },
    }) as const;
  const fields = [
    column("TIMESTAMP", "MICROS"),
    column("TIMESTAMP", "NANOS"),
    column("TIME", "MICROS"),
  ];
  const { columns } = await previewOf({
    schema: [{ name: "root", num_children: 3 }, ...fields],
    columnData: [
      { name: "TIMESTAMPMICROS", data: [1_456_789n, 2n ** 63n - 1n] },
      { name: "TIMESTAMPNANOS", data: [-1n, 1_000_000_000n] },
      { name: "TIMEMICROS", data: [1_456_789n, 500_000n] },
    ],
  });
  expect(columns.map(({ cells }) => cells)).toEqual([
    ["1970-01-01 00:00:01.456789", "out of range"],
    ["1969-12-31 23:59:59.999999999", "1970-01-01 00:00:01"],
    ["00:00:01.456789", "00:00:00.500"],
  ]);
});

test("only the first pages of a large row group are read, also of lists", async () => {
  const numbers = range(500_000).map((index) => index + 0.5);
  const table = await previewOf({
    rowGroupSize: numbers.length,
    pageSize: 100_000,
    codec: "UNCOMPRESSED",
    schema: [
      { name: "root", num_children: 2 },
      { name: "x", type: "DOUBLE", repetition_type: "REQUIRED" },
      { name: "pair", converted_type: "LIST", repetition_type: "OPTIONAL", num_children: 1 },
      { name: "list", repetition_type: "REPEATED", num_children: 1 },
      { name: "element", type: "DOUBLE", repetition_type: "OPTIONAL" },
    ],
    columnData: [
      { name: "x", data: numbers, offsetIndex: false },
      { name: "pair", data: numbers.map((number) => [number, -number]), offsetIndex: false },
    ],
  });
  expect(table).toMatchObject({ rowCount: 500_000, shownRowCount: 100 });
  expect(table.columns.map(({ cells }) => cells?.at(-1))).toEqual(["99.5", "[99.5,-99.5]"]);
  expect(table.bytesRead).toBeLessThan(3_000_000);
});

test("a page that would expand beyond the budget is not decompressed", async () => {
  const columnData = [{ name: "a", data: [1.5], statistics: false }];
  const file = new Uint8Array(parquetWriteBuffer({ columnData }));
  // The header of a data page with one value, which has one byte and expands to 1 GB.
  const sizes = [0x15, 0, 0x15, 0x80, 0x80, 0x80, 0x80, 0x08, 0x15, 2];
  file.set([...sizes, 0x2c, 0x15, 2, 0, 0], "PAR1".length);
  expect((await preview(file.buffer)).columns).toEqual([
    { name: "a", type: "double", isNumeric: true, cells: undefined },
  ]);
});

test("a column that cannot be decoded does not hide the others", async () => {
  const interval = { type: "FIXED_LEN_BYTE_ARRAY", type_length: 12 } as const;
  const { columns } = await previewOf({
    schema: [
      { name: "root", num_children: 2 },
      { name: "age", ...interval, converted_type: "INTERVAL", repetition_type: "REQUIRED" },
      { name: "id", type: "INT32", repetition_type: "REQUIRED" },
    ],
    columnData: [
      { name: "age", data: [new Uint8Array(12)] },
      { name: "id", data: [7] },
    ],
  });
  expect(columns.map(({ cells, error }) => cells ?? error)).toEqual([
    expect.stringContaining("interval"),
    ["7"],
  ]);
});

test("other files are refused", async () => {
  const file = (text: string) => preview(new TextEncoder().encode(text).buffer);
  await expect(file("a")).rejects.toThrow("not a Parquet file");
  await expect(file("PAR1\0\0\0\x7fPAR1")).rejects.toThrow("metadata is too large");
  await expect(file("PAR1xy\x02\0\0\0PAR1")).rejects.toThrow("damaged");
});
