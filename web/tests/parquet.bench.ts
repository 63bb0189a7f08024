// The head of a large Parquet file. `DAGMAR_BENCH_PARQUET_MB` changes its size.

import { fileWriter, ParquetWriter, schemaFromColumnData } from "hyparquet-writer";
import { expect, test } from "./support/fixtures";

const MEGABYTES = Number(process.env.DAGMAR_BENCH_PARQUET_MB ?? 1000);
/** The default of pyarrow, which makes row groups of about 90 MB here. */
const GROUP_ROWS = 1024 * 1024;

/** Like pyarrow, it writes no page index. */
function writeTable(path: string) {
  const column = <T>(name: string, value: (row: number) => T) => ({
    name,
    data: Array.from({ length: GROUP_ROWS }, (_, row) => value(row)),
    offsetIndex: false,
  });
  const columnData = [
    column("id", BigInt),
    column("customer", (row) => `customer-${row}-${Math.random().toString(36)}`),
    ...Array.from({ length: 8 }, (_, index) => column(`feature_${index}`, Math.random)),
  ];
  const writer = fileWriter(path);
  const parquet = new ParquetWriter({ writer, schema: schemaFromColumnData({ columnData }) });
  while (writer.offset < MEGABYTES * 1e6) parquet.write({ columnData, rowGroupSize: GROUP_ROWS });
  parquet.finish();
  return writer.offset;
}

test("the head of a large Parquet file", async ({ page, project }) => {
  const size = writeTable(project.path("table.parquet"));
  project.write("notes.txt", "Opened first");
  project.write(
    "pipeline.yaml",
    "steps:\n  store: {command: echo, catalog: {put: [notes.txt, table.parquet]}}\n",
  );
  await project.dagmar("run", "--run-id", "large");
  await page.goto((await project.ui()).url("/run/large?tab=artifacts&file=notes.txt"));
  await expect(page.getByText("Opened first")).toBeVisible();

  const link = page.getByRole("link", { name: "table.parquet" });
  const elapsed = await link.evaluate(async (element: HTMLElement) => {
    const start = performance.now();
    element.click();
    const frame = () => new Promise(requestAnimationFrame);
    while (!document.body.textContent?.includes("customer-99-")) await frame();
    await frame();
    return performance.now() - start;
  });
  console.log(`head of a Parquet file of ${Math.round(size / 1e6)} MB: ${Math.round(elapsed)} ms`);
});
