import { expect, expectAccessible, test } from "./support/fixtures";

const PIPELINES = {
  extract: `steps: {query: {command: 'echo rows=120 >> "$DAGMAR_OUTPUT"', returns: [rows]}}
result: $rows`,
  train: `parameters: {rows: {ref: extract@latest}}
steps: {fit: {command: 'echo model=$rows >> "$DAGMAR_OUTPUT"', returns: [model]}}
result: $model`,
  score: `parameters: {model: {ref: churn@prod}}
steps: {predict: {command: "true"}}`,
};

test("a submitter promotes a result, and only an operator invalidates its source", async ({
  page,
  project,
}) => {
  const [server] = await project.cluster();
  for (const [name, text] of Object.entries(PIPELINES)) {
    project.write(`${name}.yaml`, `name: ${name}\n${text}`);
    await project.dagmar("deploy", `${name}.yaml`);
  }
  await project.dagmar("run", "extract", "--run-id", "extract-1");
  await project.dagmar("run", "train", "--run-id", "train-1");
  const openAs = async (role: string, runId: string) => {
    const token = await project.dagmar("token", "create", role, "--for", role, "--quiet");
    await page.goto("about:blank");
    await page.goto(`${server.origin}/#token=${token.trim()}/run/${runId}`);
    await expect(page.getByRole("link", { name: "Compare" })).toBeVisible();
  };
  const actions = page.getByRole("button", { name: /^(Promote|Invalidate)$/ });
  const dialog = page.getByRole("dialog");
  const nodes = page.getByRole("group", { name: "Graph of pipelines" }).getByRole("link");

  await openAs("viewer", "train-1");
  await expect(actions).toHaveCount(0);

  await openAs("submitter", "train-1");
  await expect(actions).toHaveText(["Promote"]);
  await actions.click();
  await dialog.getByLabel("Alias", { exact: true }).fill("churn@prod");
  await dialog.getByRole("button", { name: "Create alias" }).click();
  await expect(page.getByText("Aliases of this run: churn@prod")).toBeVisible();
  await page.goto(`${server.origin}/#/run/train-1/fit`);
  await expect(page.getByRole("heading", { name: "fit", level: 1 })).toBeVisible();
  await actions.click();
  await dialog.getByLabel("Alias", { exact: true }).fill("churn@prod");
  await expect(dialog).toContainText("moves from train-1 to train-1/fit");
  await expectAccessible(page);
  await dialog.getByRole("button", { name: "Move alias" }).click();
  await expect(page.getByText("churn@prod points to train-1/fit")).toBeVisible();

  await openAs("operator", "extract-1");
  await page.getByRole("button", { name: "Invalidate", exact: true }).click();
  await expect(dialog).toContainText(/1 run will be stale.*train-1.*churn@prod/);
  await expectAccessible(page);
  expect(await project.dagmar("catalog", "alias")).not.toContain("stale");
  await dialog.getByLabel("Reason").fill("duplicate rows");
  await dialog.getByRole("button", { name: "Invalidate run" }).click();
  await expect(page.getByText("were invalidated by operator: duplicate rows")).toBeVisible();
  await expect(actions).toHaveCount(0);

  await page.getByRole("link", { name: "Home" }).click();
  await expect(nodes).toHaveText([/^extract/, /^train/, /^churn@prodStale/, /^score/]);
  await expect(nodes.last()).toHaveAccessibleDescription(/From churn@prod/);
  await expectAccessible(page);
});

test("a rollback makes data stale until somebody adopts it", async ({ page, project }) => {
  const deploy = (factor: number) => {
    project.write(
      "revenue.yaml",
      `name: revenue
partition: {day: {every: day, from: 2025-01-01}}
steps: {sum: {command: echo ${factor}}}`,
    );
    return project.dagmar("deploy", "revenue.yaml");
  };
  const [server] = await project.cluster();
  await deploy(1);
  await deploy(100);
  await project.dagmar("backfill", "revenue", "2025-01-01..2025-01-02", "--wait");

  await page.goto(server.url("/pipeline/revenue?tab=versions&version=1"));
  await page.getByRole("button", { name: "Roll back to version 1" }).click();
  await page.getByRole("button", { name: "Roll back", exact: true }).click();
  await expect(page.getByText("Stale: what version 2 of revenue has built.")).toBeVisible();
  await page.goto(server.url("/"));
  await expect(page.getByText("revenue is not current")).toBeVisible();
  await page.goto(server.url("/runs"));
  await expect(page.getByRole("table").getByRole("img", { name: "stale" })).toHaveCount(2);
  await expectAccessible(page);

  await page.goto(server.url("/pipeline/revenue?tab=versions&version=2"));
  await page.getByRole("button", { name: "Adopt its data" }).click();
  await page.getByRole("button", { name: "Adopt", exact: true }).click();
  await expect(page.getByText(/^Adopted by/)).toBeVisible();
  await expect(page.getByText("2 stale")).toHaveCount(0);
});
