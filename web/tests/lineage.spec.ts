import { createHash } from "node:crypto";
import { expect, expectAccessible, test } from "./support/fixtures";

const PIPELINE = `
parameters: {items: [1, 2, 3]}
steps:
  load:
    command: echo raw > raw.csv
    catalog: {put: [raw.csv]}
  each:
    needs: [load]
    type: map
    iterate_on: items
    iterate_as: item
    branch:
      steps:
        part:
          command: echo $item > part-$item.csv
          catalog: {get: [raw.csv], put: ["part-*.csv"]}
  report:
    needs: [load]
    command: echo report > report.txt
    catalog: {get: [raw.csv], put: [report.txt]}
`;

test("a result is traced to its source, and on to all its uses", async ({ page, project }) => {
  project.write("pipeline.yaml", PIPELINE);
  await project.dagmar("run", "--run-id", "one");
  await project.dagmar("run", "--run-id", "two");
  const sha256 = createHash("sha256").update("report\n").digest("hex");
  await page.goto((await project.ui()).url(`/lineage/${sha256}?run=one`));

  const graph = page.getByLabel("Lineage graph");
  await expect(page.getByRole("heading", { name: "Lineage of report.txt" })).toBeVisible();
  await expect(graph.getByRole("link")).toHaveText([/^loadone/, /^raw.csv/, /^reportone/]);
  await expect(graph.locator("[aria-current]")).toContainText("report.txt");
  await expect(page.getByRole("row", { name: /^report / })).toContainText("from load");
  await expect(page.getByRole("region", { name: "Also produced by" })).toContainText("two");
  await expectAccessible(page);

  await page.getByRole("button", { name: "Downstream" }).click();
  await expect(page.getByText("No step is known to have read this file")).toBeVisible();
  await page.goBack();
  await graph.getByRole("link", { name: "raw.csv" }).click();
  await expect(page.getByRole("heading", { name: "Lineage of raw.csv" })).toBeVisible();
  await page.getByRole("button", { name: "Downstream" }).click();
  await graph.getByRole("link", { name: "3 × each[*].part two" }).click();
  await expect(page).toHaveURL(/#\/run\/two\/each$/);
});
