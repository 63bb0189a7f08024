import { execFileSync } from "node:child_process";
import type { Page } from "@playwright/test";
import { expect, expectAccessible, test } from "./support/fixtures";

const openTab = (page: Page, name: string) =>
  page.getByRole("navigation", { name: "Parts of the step" }).getByRole("link", { name }).click();

const card = (page: Page, name: string) => page.getByRole("region", { name, exact: true });

test("a failed step opens on its log, and shows what it ran", async ({ page, project }) => {
  project.write("job.py", 'def check(rows):\n    raise ValueError(f"only {rows} rows")\n');
  project.write(
    "pipeline.yaml",
    `
steps:
  extract:
    command: |
      echo rows=3 | tee raw.csv >> $DAGMAR_OUTPUT
      echo text=$(printf x%.0s $(seq 20000)) >> $DAGMAR_OUTPUT
    catalog: {put: [raw.csv]}
  check:
    description: Count the rows.
    needs: [extract]
    command_type: python
    command: job.check
    timeout: 5m
    catalog: {get: [raw.csv]}
`,
  );
  const git = (...args: string[]) =>
    execFileSync("git", args, { cwd: project.directory, encoding: "utf8" }).trim();
  git("init", "--quiet");
  git("remote", "add", "origin", "git@github.com:acme/etl.git");
  git("add", ".");
  git("-c", "user.name=ann", "-c", "user.email=ann@example.com", "commit", "-m", "Start");
  const commit = git("rev-parse", "HEAD");
  await project.exec("run", "--run-id", "one");
  await page.goto((await project.ui()).url("/run/one/check"));

  await expect(page.getByText("ValueError: only 3 rows").last()).toBeInViewport();
  await expect(page.getByText("Count the rows.")).toBeVisible();
  await expect(page.getByRole("link", { name: commit.slice(0, 8) })).toHaveAttribute(
    "href",
    `https://github.com/acme/etl/commit/${commit}`,
  );

  await openTab(page, "Details");
  await expect(card(page, "Command")).toContainText(/job\.check.*timeout5m/);
  await expect(card(page, "Environment")).toContainText(/Python3\.\d+/);
  await expectAccessible(page);

  await openTab(page, "Code");
  await expect(card(page, "job.py").getByText("def", { exact: true })).toBeVisible();
  await expectAccessible(page);

  await openTab(page, "Inputs and outputs");
  await expect(card(page, "Inputs")).toContainText("raw.csv");
  await expect(card(page, "Inputs")).toContainText("not traced");
  await expectAccessible(page);

  await page.getByRole("link", { name: "Previous step" }).click();
  await card(page, "Outputs").getByRole("button", { name: "Show all 20,000 characters" }).click();
  await expect(card(page, "Outputs")).toContainText("x".repeat(20_000));
});

test("a cache miss has a reason, and a hit has an origin", async ({ page, project }) => {
  project.write("pipeline.yaml", "steps: {count: {command: wc -l data.txt, cache: true}}");
  project.write("data.txt", "a\n");
  await project.dagmar("run", "--run-id", "one");
  project.write("data.txt", "a\nb\n");
  await project.dagmar("run", "--run-id", "two");
  await project.dagmar("run", "--run-id", "three");
  await page.goto((await project.ui()).url("/run/three/count"));

  await expect(page.getByRole("status", { name: "State of the step" })).toHaveText("cached");
  await page.getByRole("link", { name: "count in two" }).click();
  await expect(page.getByText(/Cache miss: .*data\.txt/)).toBeVisible();
});

test("each attempt has its own log", async ({ page, project }) => {
  project.write(
    "pipeline.yaml",
    `
steps:
  flaky:
    retry: {max_attempts: 2, backoff: 10ms}
    resources: {memory: 64MiB}
    command: |
      test -e tried || { touch tried; echo "no luck"; exit 7; }
      echo "better now"
  after: {needs: [flaky], command: echo the end}
`,
  );
  await project.dagmar("run", "--run-id", "one");
  await page.goto((await project.ui()).url("/run/one/flaky"));

  await expect(page.getByText("better now")).toBeVisible();
  await expect(page.getByText("no luck")).toBeHidden();
  await page.getByRole("link", { name: "Attempt 1" }).click();
  await page.reload();
  await expect(page.getByText("no luck")).toBeVisible();
  await expect(page.getByText("exit 7")).toBeVisible();
  await expect(page.getByText(/MiB of 64.0 MiB/)).toBeVisible();
  await expect(page.getByText(/of 1 CPU\)/)).toBeVisible();

  await page.getByRole("button", { name: "2 steps" }).click();
  await expectAccessible(page);
  await page.keyboard.press("Tab");
  await page.keyboard.press("Enter");
  await expect(page.getByRole("heading", { name: "after" })).toBeVisible();
});

test("the curve of a metric grows while its step runs", async ({ page, project }) => {
  project.write(
    "pipeline.yaml",
    `
steps:
  train:
    command: |
      printf 'loss=0.9 step=1\\nloss=0.7 step=2\\nsplit=test\\n' >> $DAGMAR_METRICS
      until [ -e next ]; do sleep 0.05; done
      printf 'loss=NaN step=3\\nloss=0.25 step=4\\n' >> $DAGMAR_METRICS
      until [ -e end ]; do sleep 0.05; done
`,
  );
  await project.dagmar("run", "--run-id", "one", "--detach");
  await page.goto((await project.ui()).url("/run/one/train?tab=metrics"));

  await expect(page.getByRole("img", { name: "loss by step" })).toBeVisible();
  await expect(card(page, "loss")).toContainText("0.7");
  await expect(page.getByRole("definition")).toHaveText("test");
  project.write("next");
  await expect(card(page, "loss")).toContainText("0.25");
  await expectAccessible(page);

  const state = page.getByRole("status", { name: "State of the step" });
  await expect(state).toHaveText("running");
  project.write("end");
  await expect(state).toHaveText("done");
});

test("calls show their tasks and results, and a dropped one does not count", async ({
  page,
  project,
}) => {
  project.write(
    "flow.py",
    `
import os
import dagmar as dg

@dg.task
def double(x: int) -> int:
    return 2 * x

@dg.dynamic(retry=2)
async def tune(start: int) -> int:
    if not os.path.exists("failed"):
        await double(99)
        os.mkdir("failed")
        os._exit(1)
    return await double(start)

@dg.pipeline
def flow(start: int = 21):
    return tune(start)
`,
  );
  await project.dagmar("run", "flow.py", "--run-id", "one");
  await project.dagmar("run", "flow.py", "--run-id", "two", "-p", "start=5");
  const server = await project.ui();
  await page.goto(server.url("/run/one/tune_steps"));
  await expect(page.getByText("call 1 is its first new one")).toBeVisible();
  await expect(page.getByText("awaited calls")).toBeVisible();
  await expect(page.getByRole("group", { name: "Calls of tune_steps" })).toBeVisible();
  await expect(page.getByText("1 of 1 done")).toBeVisible();
  await expect(page.getByRole("row", { name: "tune_steps[0].double" })).toContainText("dropped");
  await expectAccessible(page);

  await page.goto(server.url("/compare/one/two"));
  await page.getByRole("link", { name: "Open tune_steps[1].double in one" }).click();
  await openTab(page, "Inputs and outputs");
  await expect(card(page, "Outputs")).toContainText(/result\s*42/);
  await expect(card(page, "Inputs")).not.toContainText("null");
});

test("a step names the step with which it races on a file", async ({ page, project }) => {
  project.write(
    "pipeline.yaml",
    `
trace: true
steps:
  prepare: {needs: [], command: echo rows > features.txt}
  train: {needs: [], command: cat features.txt}
`,
  );
  await project.exec("run", "--run-id", "one", "--jobs", "1");
  await page.goto((await project.ui()).url("/run/one/train"));
  await expect(
    page.getByText("Race on features.txt: prepare writes it, and train reads it."),
  ).toBeVisible();
});

test("a running step shows what it uses, its stacks and its curves", async ({ page, project }) => {
  project.write("job.py", "def spin():\n    while True:\n        pass\n");
  project.write("pipeline.yaml", "steps: {spin: {command_type: python, command: job.spin}}\n");
  await project.dagmar("run", "--run-id", "one", "--detach");
  await page.goto((await project.ui()).url("/run/one/spin"));

  await expect(card(page, "Running now").getByText(/^[01]\.\d\d of 1$/)).toBeVisible();
  await page.getByRole("button", { name: "Show stacks" }).click();
  await expect(card(page, "Stacks").getByText(/job\.py", line [23] in spin/)).toBeVisible();
  await openTab(page, "Metrics");
  await expect(page.getByText("Memory in use")).toBeVisible();
  await expectAccessible(page);
  await project.dagmar("cancel", "one");
});
