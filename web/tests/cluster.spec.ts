import { expect, expectAccessible, test } from "./support/fixtures";

const PIPELINE = `
steps:
  huge: {command: echo, resources: {cpus: 999, gpus: 1}, requires: {zone: a}}
  first: {command: sleep 600, pool: warehouse}
  second: {command: sleep 600, pool: warehouse}
  stray: {command: echo, pool: unknown}
`;

test("the cluster shows why steps wait, and its workers can be drained", async ({
  page,
  project,
}) => {
  project.write("pipeline.yaml", PIPELINE);
  const [server] = await project.cluster();
  await project.dagmar("pool", "set", "warehouse", "1");
  await project.dagmar("run", "--run-id", "one", "--detach");
  await page.goto(server.url("/cluster"));

  const queue = page.getByRole("region", { name: "Queue" });
  await expect(queue).toContainText("1 step needs 999 CPUs, 1 GPU and zone=a");
  await expect(queue).toContainText("no suitable worker");
  const pools = page.getByRole("region", { name: "Pools" });
  await expect(pools.getByRole("listitem")).toHaveText([
    /unknown.*not defined/,
    /warehouse · 1 step waiting.*1 of 1/,
  ]);
  await expect(page.getByRole("region", { name: "Coordinators" })).toContainText(
    "single coordinator",
  );

  const worker = page.getByRole("row", { name: /^worker-1/ });
  await expect(worker).toContainText(/healthy.*1 step.*CPU 1 of/);
  await worker.getByRole("button", { name: "Drain" }).click();
  await expect(worker).toContainText("draining");
  await expectAccessible(page);
  await expect(page.locator("body")).not.toContainText(/namespace|quota|default/i);
  await worker.getByRole("button", { name: "Undrain" }).click();
  await expect(worker).not.toContainText("draining");

  await page.getByRole("button", { name: "Unavailable (0)" }).click();
  await page.getByRole("link", { name: "Show all workers" }).click();
  await page.getByRole("searchbox", { name: "Search workers" }).fill("gpu");
  await expect(page.getByText("No workers match")).toBeVisible();
  await page.getByRole("searchbox", { name: "Search workers" }).fill("work");
  await expect(worker).toBeVisible();

  await pools.getByRole("link").click();
  await expect(page).toHaveURL(/#\/run\/one\/(first|second)$/);

  const viewer = await project.dagmar("token", "create", "viewer", "--for", "anna", "--quiet");
  await page.goto(`${server.origin}/#token=${viewer.trim()}/cluster`);
  await project.dagmar("dev", "kill", "worker-1");
  await expect(worker).toContainText("disconnected");
  await expect(worker.getByRole("button")).toHaveCount(0);
  await expect(page.getByRole("alert")).toHaveCount(0);
});

test("a directory has no cluster", async ({ page, project }) => {
  await page.goto((await project.ui()).url("/cluster"));
  await expect(page.getByText("There is no cluster")).toBeVisible();
});
