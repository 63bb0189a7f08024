import { expect, expectAccessible, test } from "./support/fixtures";

const LOAD = `
name: load
description: Loads the orders of a day.
partition: {day: {every: day, from: 2026-01-01}}
on: {schedule: 0 2 1 1 *}
steps:
  check:
    command: |
      [ $day != 2026-01-06 ] || { echo "error: 3 invalid orders" >&2; exit 1; }
`;

const RELEASE = `
name: release
steps:
  review: {type: approval, message: "Ship <b>it</b>?"}
`;

test("Home welcomes a new user, and then leads to an error line", async ({ page, project }) => {
  await page.goto((await project.ui()).url());
  await expect(page.getByText("dagmar init")).toBeVisible();
  await expectAccessible(page);

  project.write(
    "pipeline.yaml",
    "name: load\nsteps: {check: {command: test ! -e bad || cat absent.csv}}",
  );
  await project.dagmar("run", "--run-id", "good");
  await expect(page.getByText("Nothing needs attention.")).toBeVisible();
  await expect(page.getByRole("columnheader")).toHaveText([
    "Pipeline",
    "Last 30 runs",
    "Latest run",
  ]);

  project.write("bad");
  await project.exec("run", "--run-id", "bad");
  const failure = page.getByRole("region", { name: "Needs attention" }).getByRole("listitem");
  await expect(failure).toContainText("bad failed at check");
  await expect(failure).toContainText("absent.csv: No such file");
  await expectAccessible(page);
  await failure.click();
  await expect(page.getByRole("heading", { level: 1 })).toHaveText("bad");
  await expect(page.getByText("absent.csv: No such file").first()).toBeInViewport();
});

test("Home shows approvals, and deployed and other pipelines", async ({ page, project }) => {
  project.write("load.yaml", LOAD);
  project.write("release.yaml", RELEASE);
  const [server] = await project.cluster();
  await project.dagmar("deploy", "load.yaml");
  await project.dagmar("backfill", "load", "2026-01-05..2026-01-07", "--max", "1");
  await project.dagmar("run", "release.yaml", "--run-id", "candidate", "--detach");
  await page.goto(server.url());

  await expect(
    page.getByRole("region", { name: "Needs attention" }).getByRole("listitem"),
  ).toHaveText([
    /candidate needs approval at review.*Ship <b>it<\/b>\?.*Review/,
    /load-2026-01-06 failed at check.*3 invalid orders/,
    /load is not current.*1 failed/,
  ]);
  const load = page.getByRole("row", { name: /^load/ });
  const release = page.getByRole("row", { name: /^release/ });
  await expect(release).toContainText("Not deployed");
  await expect(release.getByRole("button")).toHaveCount(0);
  await expect(load).toContainText("Next run");
  await expect(load.getByRole("link", { name: /^load-2026-01-07, done/ })).toBeVisible();
  await expectAccessible(page);
  await load.getByRole("switch").click();
  await expect(load).toContainText("Paused by");

  await page.getByRole("searchbox", { name: "Search pipelines" }).fill("loa");
  await expect(page).toHaveURL(/#\/\?search=loa$/);
  await expect(release).toBeHidden();

  // The strip is one tab stop, at the latest run.
  await load.getByRole("link", { name: "load", exact: true }).press("Tab");
  await page.keyboard.press("ArrowLeft");
  await expect(page.getByRole("tooltip")).toContainText(/failed.*2026-01-06 \(Tuesday\)/);
  await page.keyboard.press("Enter");
  await expect(page.getByRole("heading", { level: 1 })).toHaveText("load-2026-01-06");
  await expect(page.getByText("error: 3 invalid orders").first()).toBeInViewport();
});
