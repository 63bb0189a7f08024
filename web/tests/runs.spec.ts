import { expect, expectAccessible, test } from "./support/fixtures";

const TRAIN = `
name: train
parameters: {city: Oslo, rate: 1}
steps:
  fit: {command: test $rate != 3}
`;

test("runs are searched, filtered and selected through the URL", async ({ page, project }) => {
  project.write("pipeline.yaml", TRAIN);
  project.write("other.yaml", "name: other\nsteps: {a: {command: echo}}");
  await project.dagmar("run", "pipeline.yaml", "--run-id", "base", "--tag", "baseline");
  await project.dagmar("run", "pipeline.yaml", "--run-id", "far", "-p", "city=New York");
  await project.exec("run", "pipeline.yaml", "--run-id", "fast", "-p", "rate=3");
  await project.dagmar("run", "other.yaml", "--run-id", "unrelated");
  await page.goto((await project.ui()).url("/runs"));

  const names = page.getByRole("rowheader").getByRole("link");
  const search = page.getByRole("searchbox", { name: "Search runs" });
  const clearFilters = async () => {
    await page.getByRole("button", { name: "Clear filters" }).click();
    await expect(names).toHaveText(["unrelated", "fast", "far", "base"]);
  };
  await search.fill("fa rate=1");
  await expect(names).toHaveText(["far"]);
  await clearFilters();
  await page.getByRole("button", { name: "city=New York" }).click();
  await expect(search).toHaveValue('city="New York"');
  await expect(names).toHaveText(["far"]);
  await clearFilters();

  await page.getByRole("combobox", { name: "Pipeline" }).selectOption("train");
  await page.getByRole("combobox", { name: "State" }).selectOption("Done");
  await expect(page).toHaveURL(/#\/runs\?pipeline=train&state=done$/);
  await page.reload();
  await expect(names).toHaveText(["far", "base"]);
  await page.getByRole("combobox", { name: "Tag" }).selectOption("baseline");
  await expect(names).toHaveText(["base"]);
  await page.getByLabel("To", { exact: true }).fill("2020-01-02");
  await expect(page.getByText("No runs match these filters")).toBeVisible();
  await clearFilters();

  await page.getByRole("checkbox", { name: "Compare fast" }).check();
  await expect(page.getByRole("button", { name: "Compare" })).toBeDisabled();
  await page.getByRole("checkbox", { name: "Compare base" }).check();
  await expectAccessible(page);
  await page.getByRole("link", { name: "Compare" }).click();
  await expect(page).toHaveURL(/#\/compare\/base\/fast$/);
});

test("older runs are found behind short and empty pages", async ({ page, project }) => {
  project.write("pipeline.yaml", TRAIN);
  await project.dagmar("run", "--run-id", "old");
  // Stands in for a long history in which nothing matches.
  const emptyPageCount = 15;
  await page.route("**/*/ListRuns", (route) => {
    const { pageToken = "0", ...request } = route.request().postDataJSON();
    return Number(pageToken) < emptyPageCount
      ? route.fulfill({ json: { nextPageToken: String(Number(pageToken) + 1) } })
      : route.continue({ postData: request });
  });
  await page.goto((await project.ui()).url("/runs"));
  await expect(page.getByText("No matches so far")).toBeVisible();
  await page.getByRole("link", { name: "Older runs" }).click();
  await expect(page.getByRole("rowheader")).toHaveText(["old"]);
  await expect(page.getByRole("button", { name: "Older runs" })).toBeDisabled();
  await page.getByRole("link", { name: "Newest runs" }).click();
  await expect(page).toHaveURL(/#\/runs$/);
});
