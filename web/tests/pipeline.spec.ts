import { expect, expectAccessible, test } from "./support/fixtures";

test("the history and the trends of a pipeline that is not deployed", async ({ page, project }) => {
  project.write(
    "pipeline.yaml",
    `name: train
parameters: {loss: 3}
steps:
  fit: {command: "true", returns: [{name: loss, kind: metric}]}
  check: {needs: [fit], command: test $loss -gt 1}`,
  );
  await project.dagmar("run", "--run-id", "one");
  await page.goto((await project.ui()).url("/pipeline/train"));
  await expect(page.getByText("1 run, newest on the right")).toBeVisible();
  await expect(page.getByText("Not deployed")).toBeVisible();
  await expect(page.getByRole("button", { name: "Run train" })).toHaveCount(0);

  await project.exec("run", "--run-id", "two", "-p", "loss=1");
  const failure = page.getByRole("link", { name: /^check: failed/ });
  await expect(failure).toBeVisible();
  await expectAccessible(page);

  await page.getByRole("link", { name: "Trends" }).click();
  await expect(page.getByRole("img", { name: "loss in fit by run" })).toBeVisible();
  await expectAccessible(page);
  await page
    .getByRole("img", { name: "Run duration by run" })
    .click({ position: { x: 80, y: 80 } });
  await expect(page).toHaveURL(/#\/run\/one$/);

  await page.goBack();
  await page.getByRole("link", { name: "Grid" }).click();
  await expect(failure).toBeVisible();
  await page.getByRole("link", { name: /: done, one/ }).focus();
  for (const key of ["ArrowRight", "ArrowDown", "ArrowDown"]) await page.keyboard.press(key);
  await expect(failure).toBeFocused();
  await page.keyboard.press("Enter");
  await expect(page).toHaveURL(/#\/run\/two\/check$/);
});

test("a range of partitions is selected and backfilled", async ({ page, project }) => {
  project.write(
    "pipeline.yaml",
    `name: sales
partition: {day: {every: day, from: 2025-01-01}}
steps:
  load: {command: test $day != 2025-01-03}`,
  );
  const [server] = await project.cluster();
  await project.dagmar("deploy");
  await page.goto(server.url("/pipeline/sales?partitions=2025-01-08..2025-01-14"));
  await page.getByRole("link", { name: "Older" }).click();
  await expect(page.getByRole("img", { name: /^Wed, Jan 1: missing \(history\)/ })).toBeVisible();

  await page.getByRole("switch", { name: "sales is active" }).click();
  await expect(page.getByText("Paused by")).toBeVisible();
  const day = (number: number) => page.getByRole("checkbox", { name: `Jan ${number}` });
  await day(2).hover();
  await page.mouse.down();
  await day(3).hover();
  await page.mouse.up();
  await expect(page.getByRole("button", { name: "Backfill 2 partitions" })).toBeVisible();
  await day(5).click({ modifiers: ["Shift"] });
  await expect(day(4)).toBeChecked();
  await page.keyboard.press("Shift+ArrowLeft");
  await page.getByRole("button", { name: "Backfill 3 partitions" }).click();
  await expect(page.getByText("3 partitions will run")).toBeVisible();
  await expectAccessible(page);
  await page.getByRole("button", { name: "Start backfill" }).click();

  await page.getByRole("button", { name: "Pause backfill 1" }).click();
  await expect(page.getByRole("button", { name: "Resume backfill 1" })).toBeVisible();
  await expectAccessible(page);
  await page.getByRole("button", { name: "Resume backfill 1" }).click();
  await page.getByRole("switch", { name: "sales is active" }).click();
  await expect(page.getByRole("link", { name: /^load: done/ })).toHaveCount(2);
  await expect(page.getByRole("link", { name: /^load: failed, Fri, Jan 3/ })).toBeVisible();

  await page.getByRole("switch", { name: "sales is active" }).click();
  await expect(page.getByText("Paused by")).toBeVisible();
  await page.getByRole("button", { name: "Backfill", exact: true }).click();
  await page.getByLabel("From").fill("2025-01-01");
  await page.getByLabel("To", { exact: true }).fill("2025-01-07");
  await page.getByRole("button", { name: "Only failed" }).click();
  await expect(page.getByText("1 partition will run")).toBeVisible();
  await page.getByRole("button", { name: "Start backfill" }).click();
  await page.getByRole("link", { name: "Backfills" }).click();
  await expect(page.getByRole("row", { name: "2 done, 1 failed" })).toBeVisible();
  await page.getByRole("button", { name: "Cancel backfill 2" }).click();
  await page.getByRole("dialog").getByRole("button", { name: "Cancel backfill" }).click();
  await expect(page.getByRole("row", { name: /^2 cancelled/ })).toBeVisible();
  await expectAccessible(page);
});

test("a release is rolled back", async ({ page, project }) => {
  const [server] = await project.cluster();
  for (const command of ["echo good", "echo bad"]) {
    project.write("jobs/load.yaml", `steps: {a: {command: ${command}}}`);
    project.write("jobs/mail.yaml", `steps: {a: {command: ${command}}}`);
    await project.dagmar("deploy", "jobs");
  }
  await page.goto(server.url("/pipeline/load?tab=versions"));
  await page.getByRole("button", { name: "Roll back release" }).click();
  await expect(page.getByRole("dialog")).toContainText("load, mail");
  await page.getByRole("button", { name: "Roll back", exact: true }).click();
  await expect(page.getByRole("heading", { name: "Release 1" })).toBeVisible();
});

test("a version is rolled back, and run with parameters", async ({ page, project }) => {
  project.write("greet.sh", "echo hello $who $target $count $full $since $at $sizes\n");
  project.write(
    "pipeline.yaml",
    `name: greet
parameters:
  who: {type: text, description: Whom to greet.}
  target: {default: dev, choices: [dev, prod]}
  count: 3
  full: false
  since: {type: date, default: 2025-01-01}
  at: {type: datetime, default: "2025-01-01T06:00:00+01:00"}
  sizes: [1, 2]
steps:
  greet: {command: sh greet.sh}`,
  );
  const [server] = await project.cluster();
  await project.dagmar("deploy", "-p", "count=5");
  project.write("greet.sh", "echo broken\n");
  await project.dagmar("deploy");
  await page.goto(server.url("/pipeline/greet?tab=versions"));
  await expect(page.getByText("echo broken")).toBeVisible();
  await expectAccessible(page);

  await page.getByRole("link", { name: "Version 1" }).click();
  await page.getByRole("button", { name: "Roll back to version 1" }).click();
  await expect(page.getByRole("dialog")).toContainText("greet.sh");
  await page.getByRole("button", { name: "Roll back", exact: true }).click();
  await expect(page.getByRole("listitem").filter({ hasText: "current" })).toContainText(
    "Version 1",
  );

  await page.getByRole("button", { name: "Run greet" }).click();
  const form = page.getByRole("dialog");
  await expect(form.getByLabel("who required")).toBeFocused();
  await expect(form.getByLabel("count")).toHaveValue("5");
  await form.getByLabel("who required").fill("Ada");
  await form.getByLabel("target").selectOption("prod");
  await form.getByLabel("full").check();
  await form.getByLabel("at UTC+01:00").fill("2025-02-03T07:30");
  await form.getByLabel("sizes").fill("7");
  await form.getByLabel("Tag").fill("trial");
  await form.getByRole("button", { name: "Start run" }).click();
  await expect(form.getByRole("alert")).toContainText("sizes");
  await expect(form.getByRole("alert")).toBeInViewport();
  await expectAccessible(page);

  await form.getByLabel("sizes").fill("[7]");
  await form.getByRole("button", { name: "Start run" }).click();
  await expect(page).toHaveURL(/#\/run\/greet/);
  await expect
    .poll(() => project.dagmar("logs", "@latest"))
    .toMatch(/hello Ada prod 5 true 2025-01-01 2025-02-03T07:30(:00)?\+01:00 \[7\]/);
});
