import { expect, expectAccessible, test } from "./support/fixtures";

const DAYS = "2025-01-01..2025-01-02";

test("a repaired partition makes its dependant stale until it is rebuilt", async ({
  page,
  project,
}) => {
  project.write(
    "orders.yaml",
    `name: orders
partition: {day: {every: day, from: 2025-01-01}, customer: [acme, globex]}
steps: {load: {command: "true"}}`,
  );
  project.write(
    "report.yaml",
    `name: report
partition: {day: {every: day, from: 2025-01-01}}
on: {success: orders}
steps: {publish: {command: "true"}}`,
  );
  const [server] = await project.cluster();
  await project.dagmar("deploy", "orders.yaml");
  await project.dagmar("deploy", "report.yaml");
  await project.dagmar("backfill", "orders", DAYS, "--downstream", "--wait");

  await page.goto(server.url(`/pipeline/orders?partitions=${DAYS}`));
  await expect(page.getByRole("link", { name: /^Thu, Jan 2, globex: done/ })).toBeVisible();
  await expectAccessible(page);
  await page.getByRole("link", { name: "acme", exact: true }).click();
  await page.getByRole("checkbox", { name: "Jan 2, acme" }).click();
  await page.getByRole("button", { name: "Backfill 1 partition" }).click();
  const plan = page.getByRole("list", { name: "Plan" }).getByRole("listitem");
  await page.getByLabel("Also rebuild").check();
  await expect(plan).toHaveText(["orders: 2025-01-02/acme", "report: 2025-01-02"]);
  await page.getByLabel("Also rebuild").uncheck();
  await page.getByRole("button", { name: "Start backfill" }).click();
  await expect(page.getByText("Started backfill 2")).toBeVisible();

  await page.goto(server.url("/run/orders-2025-01-02-acme"));
  await expect(page.getByRole("link", { name: "orders-2025-01-02-acme-2" })).toBeVisible();

  await page.goto(server.url("/"));
  await expect(page.getByText("report is not current")).toBeVisible();
  await expect(page.getByRole("row", { name: /^report/ })).toContainText("1 stale");
  const graph = page.getByRole("group", { name: "Graph of pipelines" });
  await expect(graph.getByRole("link")).toHaveText([
    /orders[\d,]+ missing \(history\)/,
    /report.*1 stale/,
  ]);
  await expectAccessible(page);

  await graph.getByRole("link", { name: "report" }).click();
  await expect(page.getByRole("link", { name: /^publish: stale.*orders.*acme/ })).toBeVisible();
  await page.getByRole("button", { name: "Rebuild stale" }).click();
  await expect(plan).toHaveText(["report: 2025-01-02"]);
  await expectAccessible(page);
  await page.getByRole("button", { name: "Start rebuild" }).click();
  await expect(page.getByText("Started backfill 3")).toBeVisible();
  await page.goto(server.url(`/pipeline/report?partitions=${DAYS}`));
  await expect(page.getByRole("link", { name: /^publish: done/ })).toHaveCount(2);
});

test("the strip leads to one failed hour among years, and a blocked plan cannot start", async ({
  page,
  project,
}) => {
  const partition = "{hour: {every: hour, from: 2025-01-01}, customer: [acme, globex]}";
  project.write(
    "events.yaml",
    `name: events
partition: ${partition}
steps: {load: {command: 'case $customer/$hour in globex/*T05*) exit 1; esac'}}`,
  );
  project.write(
    "clicks.yaml",
    `name: clicks
partition: ${partition}
on: {success: events}
steps: {count: {command: "true"}}`,
  );
  const [server] = await project.cluster();
  await project.dagmar("deploy", "events.yaml");
  await project.exec("backfill", "events", "2025-03-10T04:00..2025-03-10T06:00", "--wait");
  await page.goto(server.url("/pipeline/events?partitions=2025-12-01"));

  const strip = page.getByRole("toolbar", { name: "All partitions" });
  const failed = strip.getByRole("link", { name: /1 failed, [\d,]+ missing \(history\), 5 done/ });
  const failedCell = page.getByRole("link", { name: /Mar 10, 05:00, globex: failed/ });
  await expect(failed).toHaveAttribute("data-state", "failed");
  await expect(failedCell).toHaveCount(0);
  await expectAccessible(page);
  await failed.click();
  await expect(failedCell).toBeInViewport();
  await expect(failed).toHaveAttribute("aria-current");

  await page.keyboard.press("Home");
  await page.keyboard.press("Enter");
  await expect(strip.getByRole("link").first()).toHaveAttribute("aria-current");
  await expect(failedCell).toHaveCount(0);
  await expect(strip.locator("[tabindex='0']")).toBeFocused();

  await project.dagmar("deploy", "clicks.yaml");
  await page.goto(server.url("/pipeline/clicks"));
  await page.getByRole("button", { name: "Backfill", exact: true }).click();
  const dialog = page.getByRole("dialog");
  await dialog.getByLabel("From").fill("2025-03-10T05:00");
  await dialog.getByLabel("To", { exact: true }).fill("2025-03-10T05:00");
  await expect(dialog.getByRole("list", { name: "Plan" })).toHaveText(
    "clicks: 2025-03-10 05:00/acme",
  );
  await dialog.getByLabel("customer").selectOption("globex");
  await expect(dialog).toContainText("Nothing can run yet.");
  await expect(dialog.getByText("which has failed")).toHaveCount(1);
  await expect(dialog.getByRole("button", { name: "Start backfill" })).toBeDisabled();
});

test("a backfill that needs adopted results offers to build them", async ({ page, project }) => {
  project.write(
    "sales.yaml",
    `name: sales
partition: {day: {every: day, from: 2025-01-01}}
steps: {sum: {command: 'echo total=1 >> "$DAGMAR_OUTPUT"', returns: [total]}}
result: $total`,
  );
  project.write(
    "trend.yaml",
    `name: trend
partition: {day: {every: day, from: 2025-01-01}}
parameters: {total: {ref: sales}}
steps: {fit: {command: "true"}}`,
  );
  const [server] = await project.cluster();
  await project.dagmar("deploy", "sales.yaml");
  await project.dagmar("deploy", "trend.yaml");
  await project.dagmar("pipeline", "adopt", "sales", DAYS, "-m", "loaded by Airflow");

  await page.goto(server.url(`/pipeline/sales?partitions=${DAYS}`));
  await expect(page.getByRole("img", { name: /Jan 2: adopted.*by Airflow/ })).toBeVisible();

  await page.goto(server.url(`/pipeline/trend?selected=${DAYS}`));
  await expect(page.getByRole("heading", { name: "trend" })).toBeVisible();
  await page.getByRole("button", { name: "Backfill", exact: true }).click();
  const start = page.getByRole("button", { name: "Start backfill" });
  await expect(page.getByRole("list", { name: "Missing results" })).toHaveText(
    "sales 2025-01-01 to 2025-01-02: adopted",
  );
  await expect(start).toBeDisabled();
  await page.getByLabel("Also build the missing results").check();
  await expect(page.getByText("4 partitions will run")).toBeVisible();
  await start.click();
  await expect(page.getByText("Started backfill 1")).toBeVisible();
});
