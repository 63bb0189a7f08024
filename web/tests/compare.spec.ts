import { expect, expectAccessible, test } from "./support/fixtures";

const PIPELINE = `
parameters: {seed: 7, rate: 1}
steps:
  train:
    command: sh train.sh
    catalog: {put: [plot.svg, logo.svg]}
`;

const script = (width: number) => `printf 'loss=8\\nloss=%s\\n' $((4 / rate)) >> "$DAGMAR_METRICS"
draw() { echo "<svg xmlns='http://www.w3.org/2000/svg' width='$1' height='20'/>"; }
draw ${width} > plot.svg
draw 20 > logo.svg
`;

test("a run is compared with the previous successful one", async ({ page, project }) => {
  project.write("pipeline.yaml", PIPELINE);
  project.write("train.sh", script(30));
  await project.dagmar("run", "--run-id", "one");
  project.write("train.sh", script(40));
  await project.dagmar("run", "--run-id", "two", "-p", "rate=2");
  await page.goto((await project.ui()).url("/compare/two"));

  await expect(page.getByText("The previous successful run is one")).toBeVisible();
  await expectAccessible(page);
  await page.getByRole("link", { name: "Compare with it" }).click();

  const card = (name: string) => page.getByRole("region", { name });
  await expect(card("Results first differ in train")).toContainText("rate changed from 1 to 2");
  await expect(card("Code").getByRole("row", { name: "3 + draw 40" })).toBeVisible();
  await expect(card("Parameters").getByRole("row")).toHaveText([/one.*two/, /changed12/, /seed77/]);
  await expect(card("Metrics")).toContainText("−2 (50.0%)");
  await expect(card("loss in train").getByRole("listitem")).toHaveText(["one4", "two2"]);
  const images = card("Images").getByRole("heading", { level: 3 });
  await expect(images).toHaveText(["plot.svg", "logo.svg identical"]);
  await expectAccessible(page);

  await page.getByRole("link", { name: "Swap the runs" }).click();
  await expect(card("Metrics")).toContainText("+2 (100.0%)");
  await page.getByRole("link", { name: "Open train in one" }).click();
  await expect(page).toHaveURL(/#\/run\/one\/train$/);
});

test("a missing run is replaced with an identical one", async ({ page, project }) => {
  project.write("pipeline.yaml", "steps: {a: {command: echo}}");
  for (const runId of ["one", "two", "other"]) await project.dagmar("run", "--run-id", runId);
  await page.goto((await project.ui()).url("/compare/one/gone"));

  await expect(page.getByRole("alert")).toContainText("not found");
  await page.getByRole("link", { name: "Compare one with another run" }).click();
  await page.getByRole("searchbox", { name: "Search runs" }).fill("tw");
  await expect(page.getByRole("rowheader")).toHaveText(["two"]);
  await page.getByRole("link", { name: "two" }).click();
  await expect(page.getByText("No difference found")).toBeVisible();
});
