import type { Page } from "@playwright/test";
import { expect, expectAccessible, test } from "./support/fixtures";

const stateOf = (page: Page) => page.getByRole("status", { name: "State of the run" });
const graphOf = (page: Page) => page.getByRole("group", { name: "Graph" });
const button = (page: Page, name: string) => page.getByRole("button", { name, exact: true });
/** The name of a node starts with its state and its name, such as `done load`. */
const node = (page: Page, name: string) =>
  graphOf(page).getByRole("link", { name: new RegExp(`^${name}\\b`) });

const waitFor = (file: string) => `'until [ -e ${file} ]; do sleep 0.05; done'`;

test("a failed run opens on its error line, and a retry repairs it", async ({ page, project }) => {
  project.write(
    "pipeline.yaml",
    `
parameters: {colour: green, numbers: [${[...Array(60).keys()]}]}
steps:
  each:
    type: map
    iterate_on: numbers
    iterate_as: n
    branch:
      steps:
        work:
          command: |
            if [ $n != 57 ] || [ -e fixed ]; then exit; fi
            seq 100
            echo "ValueError: <b>$n</b> is odd" >&2
            exit 3
  report: {needs: [each], command: echo}
`,
  );
  expect((await project.exec("run", "--run-id", "one")).code).toBe(1);
  await page.goto((await project.ui()).url("/run/one"));
  const failure = page.getByRole("region", { name: "each[57].work failed" });
  const errorLine = failure.getByText("ValueError: <b>57</b> is odd");
  await expect(errorLine).toBeInViewport({ ratio: 1 });
  await expect(failure).toContainText("exit 3");
  await expect(page.getByRole("img", { name: "59 done, 1 failed, 1 skipped" })).toBeVisible();
  await expect(node(page, "failed work")).toContainText("59/60");
  await expectAccessible(page);
  await page.setViewportSize({ width: 375, height: 740 });
  await page.reload();
  await expect(errorLine).toBeInViewport();

  project.write("fixed");
  await button(page, "Retry").click();
  const dialog = page.getByRole("dialog", { name: "Retry one" });
  await expect(dialog).toContainText("2 steps will run. 59 results are kept.");
  await expect(dialog.getByRole("listitem").first()).toContainText("failed before");
  await expectAccessible(page);
  await dialog.getByRole("button", { name: "Retry" }).click();
  await expect(stateOf(page)).toHaveText("done");
  await expect(failure).toBeHidden();
  await expect(node(page, "done work")).toContainText("60/60");

  await page.getByRole("link", { name: "Details" }).click();
  await expect(page.getByRole("region", { name: "Parameters", exact: true })).toContainText(
    "green",
  );
  await expectAccessible(page);
});

test("failures name their cause: a child's error line, or a time limit", async ({
  page,
  project,
}) => {
  project.write("child.yaml", "name: child\nsteps: {load: {command: 'echo no such table; false'}}");
  project.write(
    "pipeline.yaml",
    `
steps:
  start: {type: run, pipeline: child}
  slow: {when: always(), needs: [start], command: 'echo begun; sleep 60', timeout: 1s}
  optional: {needs: [], command: 'echo harmless; false', on_failure: fallback}
  fallback: {type: stub}
`,
  );
  const [server] = await project.cluster();
  await project.dagmar("deploy", "child.yaml");
  expect((await project.exec("run", "--run-id", "one")).code).toBe(1);
  await page.goto(server.url("/run/one"));
  const rows = page.getByRole("region", { name: "start failed" }).getByRole("listitem");
  await expect(rows).toHaveText([/load.*no such table/, /slow.*time limit/, /optional.*handled/]);
  await expectAccessible(page);
  await rows.first().getByRole("link").click();
  await expect(page.getByRole("log")).toContainText("no such table");
});

test("an operator steers a live run, which a viewer can only watch", async ({ page, project }) => {
  project.write(
    "pipeline.yaml",
    `
steps:
  slow: {command: ${waitFor(project.path("never"))}}
  flaky: {needs: [], command: 'test -e ${project.path("fixed")}'}
`,
  );
  const [server] = await project.cluster();
  await project.dagmar("run", "--detach", "--run-id", "one");
  const viewer = await project.dagmar("token", "create", "viewer", "--for", "anna", "--quiet");
  await page.goto(`${server.origin}/#token=${viewer.trim()}/run/one`);
  await expect(page.getByRole("region", { name: "flaky failed" })).toBeVisible();
  await expect(page.getByRole("button", { name: /Retry|Pause|Cancel/ })).toHaveCount(0);

  await page.goto(server.url("/run/one"));
  project.write("fixed");
  await button(page, "Retry this step").click();
  await button(page, "Retry").click();
  await expect(node(page, "done flaky")).toBeVisible();

  await button(page, "Pause").click();
  await expect(stateOf(page)).toHaveText("paused");
  await expectAccessible(page);
  await button(page, "Resume").click();
  await expect(stateOf(page)).toHaveText("running");

  await button(page, "Cancel").click();
  await page.getByLabel("Reason").fill("wrong data");
  await button(page, "Cancel run").click();
  await expect(stateOf(page)).toHaveText("cancelled");
  await expect(page.getByText(/^Cancelled by .+: wrong data$/)).toBeVisible();
});

test("an interrupted local run is resumed and followed to its end", async ({ page, project }) => {
  project.write(
    "pipeline.yaml",
    `steps: {a: {command: ${waitFor("go-a")}}, b: {needs: [a], command: ${waitFor("go-b")}}}`,
  );
  const run = project.start("run", "--run-id", "one");
  await page.goto((await project.ui()).url("/run/one"));
  await expect(node(page, "running a")).toBeVisible();
  run.kill("SIGKILL");
  await expect(node(page, "interrupted a")).toBeVisible();
  await expectAccessible(page);

  await button(page, "Resume").click();
  await expect(node(page, "running a")).toBeVisible();
  project.write("go-a");
  await expect(node(page, "running b")).toBeVisible();
  project.write("go-b");
  await expect(stateOf(page)).toHaveText("done");
});

test("a wide graph starts at the failure, and folds, pans and zooms", async ({ page, project }) => {
  const chain = [...Array(20).keys()].map(
    (index) => `  s${index + 1}: {needs: [s${index}], type: stub}`,
  );
  project.write(
    "pipeline.yaml",
    `
parameters: {numbers: [1, 2]}
steps:
  s0: {type: map, iterate_on: numbers, iterate_as: n, branch: {steps: {work: {command: echo}}}}
${chain.join("\n")}
  last: {needs: [s20], command: 'false'}
`,
  );
  await project.exec("run", "--run-id", "one");
  await page.goto((await project.ui()).url("/run/one"));
  const [first, last] = [node(page, "done s0"), node(page, "failed last")];
  await expect(last).toBeInViewport();
  await expect(first).not.toBeInViewport();

  await graphOf(page).press("Tab");
  await expect(first).toBeFocused();
  await expect(first).toBeInViewport({ ratio: 1 });
  await page.keyboard.press("Tab");
  await page.keyboard.press("Enter");
  await expect(button(page, "Unfold s0")).toBeFocused();
  await expect(node(page, "done work")).toBeHidden();
  await expect(page).toHaveURL(/folded=s0$/);

  await page.keyboard.press("0");
  await expect(first).toBeInViewport();
  await expect(last).toBeInViewport();
  await page.keyboard.press("ArrowLeft");
  await expect(last).not.toBeInViewport();

  // A drag that starts on a step moves the graph instead of opening the step.
  await node(page, "done s15").dragTo(node(page, "done s10"));
  await expect(first).not.toBeInViewport();
  await last.click();
  await expect(page).toHaveURL(/#\/run\/one\/last$/);
});

test("a run says that it is late until it ends", async ({ page, project }) => {
  project.write("pipeline.yaml", `{deadline: 1s, steps: {a: {command: ${waitFor("go")}}}}`);
  await project.exec("run", "--detach", "--run-id", "one");
  await page.goto((await project.ui()).url("/run/one"));
  await expect(page.getByText("past its deadline")).toBeVisible();
  await expectAccessible(page);
  project.write("go", "");
  await expect(stateOf(page)).toHaveText("done");
  await expect(page.getByText("past its deadline")).toBeHidden();
});

test("a missing delivery is shown, and can be repeated", async ({ page, project }) => {
  project.write("pipeline.yaml", "steps: {a: {command: echo}}");
  project.write("sql.yaml", "run_log_store: {type: database, url: 'sqlite:away/runs.db'}");
  project.write("repair.yaml", "steps: {a: {command: mkdir away}}");
  await project.exec("run", "-c", "sql.yaml", "--run-id", "one");
  await page.goto((await project.ui()).url("/run/one"));
  const notice = page.getByText("Delivery to the run log store is pending");
  await expect(notice).toContainText("cannot write the run to the database");

  await project.exec("run", "repair.yaml");
  await button(page, "Deliver again").click();
  await expect(notice).toBeHidden();
});
