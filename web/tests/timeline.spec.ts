import { expect, expectAccessible, test } from "./support/fixtures";

const waitFor = (file: string) => `until [ -e ${file} ]; do sleep 0.01; done`;

test("the one failed item of 500 is the first row", async ({ page, project }) => {
  project.write(
    "pipeline.yaml",
    `
parameters: {numbers: [${Array.from({ length: 500 }, (_, index) => index)}]}
steps:
  each:
    type: map
    iterate_on: numbers
    iterate_as: n
    branch:
      steps:
        check: {command: 'test $n != 137 || { echo "error: <b>bad</b> shard" >&2; exit 1; }'}
`,
  );
  await project.exec("run", "--run-id", "one");
  const server = await project.ui();
  await page.goto(server.url("/run/one"));
  const items = page.getByRole("region", { name: "each", exact: true });
  const names = items.getByRole("rowheader");
  await expect(items).toContainText("499 of 500 done, 1 failed");
  await expect(names.first()).toHaveText("each[137]");
  await expect(items.getByRole("cell", { name: "error: <b>bad</b> shard" })).toBeVisible();
  await expectAccessible(page);

  await items.getByRole("button", { name: "Next page" }).click();
  await expect(names.first()).toHaveText("each[9]");
  await items.getByRole("button", { name: "Failed 1" }).click();
  await expect(names).toHaveText(["each[137]"]);
  await names.getByRole("link").click();
  await expect(page).toHaveURL(/\/run\/one\/each\[137\]\.check$/);

  await page.goto(server.url("/run/one?tab=timeline"));
  await page.getByRole("button", { name: "Contents of each" }).click();
  const frames = page.getByRole("list", { name: "Contents of each" }).getByRole("link");
  await expect(frames.first()).toContainText("[137]");
  await expect(frames).toHaveCount(20);
  await page.getByRole("button", { name: "Show more (480 left)" }).click();
  await page.reload();
  await expect(frames).toHaveCount(120);
});

test("the items of each map are sorted by a metric", async ({ page, project }) => {
  const map = `
    type: map
    iterate_on: rates
    iterate_as: rate
    branch: {steps: {fit: {command: 'echo score=$((rate * 7 % 12)) >> $DAGMAR_METRICS'}}}`;
  project.write(
    "pipeline.yaml",
    `parameters: {rates: [1, 2, 10]}\nsteps:\n  small:${map}\n  large:${map}\n`,
  );
  await project.dagmar("run", "--run-id", "one");
  await page.goto((await project.ui()).url("/run/one"));
  const small = page.getByRole("region", { name: "small", exact: true });
  const large = page.getByRole("region", { name: "large", exact: true });

  await small.getByRole("button", { name: "score" }).click();
  await expect(small.getByRole("rowheader")).toHaveText(["small[2]", "small[0]", "small[1]"]);
  await small.getByRole("button", { name: "score" }).click();
  await page.reload();
  await expect(small.getByRole("rowheader")).toHaveText(["small[1]", "small[0]", "small[2]"]);
  await expect(small.getByRole("columnheader", { name: "score" })).toHaveAttribute(
    "aria-sort",
    "ascending",
  );
  await expect(large.getByRole("rowheader")).toHaveText(["large[0]", "large[1]", "large[2]"]);
});

test("the critical path of a diamond leads through its slow side", async ({ page, project }) => {
  project.write(
    "pipeline.yaml",
    `
steps:
  fetch: {command: echo}
  slow: {needs: [fetch], command: '${waitFor("go")}', resources: {cpus: 0.1}}
  quick: {needs: [fetch], command: echo, resources: {cpus: 0.1}}
  join: {needs: [slow, quick], command: test -e fixed}
`,
  );
  await project.dagmar("run", "--run-id", "one", "--detach");
  await page.goto((await project.ui()).url("/run/one?tab=timeline"));
  const timeline = page.getByRole("region", { name: "Timeline" });
  const rows = timeline.getByRole("listitem");
  const row = (name: string) => rows.filter({ has: page.getByRole("link", { name }) });
  await expect(row("quick").getByRole("img")).toHaveAccessibleName("done");
  await expect(row("slow").getByRole("img")).toHaveAccessibleName("running");
  await expect(timeline.getByText("now", { exact: true })).toBeVisible();
  await expectAccessible(page);

  project.write("go");
  await expect(row("join").getByRole("img")).toHaveAccessibleName("failed");
  const critical = rows.filter({ hasText: "on the critical path" });
  await expect(critical.getByRole("link")).toHaveText(["fetch", "slow", "join"]);
  await timeline.getByRole("switch", { name: "Critical path only" }).click();
  await expect(rows.getByRole("link")).toHaveText(["fetch", "slow", "join"]);

  await row("slow").getByRole("link").press("ArrowDown");
  await expect(page.getByRole("tooltip")).toContainText(/Attempt 1.*on local · exit 1/);
  await page.keyboard.press("Escape");
  await expect(page.getByRole("tooltip")).toBeHidden();

  project.write("fixed");
  await project.dagmar("retry", "one");
  await expect(row("join").getByRole("img")).toHaveAccessibleName("done");
  await expect(row("slow")).toContainText("From before the retry");
});

test("a map shows its progress while it runs", async ({ page, project }) => {
  project.write(
    "pipeline.yaml",
    `
parameters: {files: [a, b, c]}
steps:
  each:
    type: map
    iterate_on: files
    iterate_as: file
    max_parallel: 1
    branch: {steps: {load: {command: '${waitFor("$file")}'}}}
`,
  );
  await project.dagmar("run", "--run-id", "one", "--detach");
  await page.goto((await project.ui()).url("/run/one"));
  const items = page.getByRole("region", { name: "each", exact: true });
  await expect(items).toContainText("0 of 3 done");
  await items.getByRole("button", { name: "Running 1" }).click();
  await expect(items.getByRole("rowheader")).toContainText(["each[0]"]);

  project.write("a");
  await expect(items).toContainText("1 of 3 done");
  await expect(items.getByRole("rowheader")).toContainText(["each[1]"]);

  project.write("b");
  project.write("c");
  await expect(items).toContainText("3 of 3 done");
  await expect(items).toContainText("No running items");
});
