import type { Page, Request } from "@playwright/test";
import { expect, expectAccessible, test } from "./support/fixtures";

const GREET = "name: greet\nsteps: {talk: {command: echo said hello}}";

const WAITING = `
steps:
  talk:
    command: |
      echo said hello
      until [ -e go ]; do sleep 0.05; done
      echo said goodbye
      sleep 600
`;

const titleOf = (page: Page) => page.getByRole("heading", { level: 1 });
const linesOn = (page: Page) => page.getByRole("log").getByText(/^said /);

test("a user signs in with a token, which a second tab gets too", async ({
  page,
  context,
  project,
}) => {
  const [server] = await project.cluster();
  await page.goto(`${server.origin}/#/runs`);
  const token = page.getByLabel("Token");
  await token.fill("wrong");
  await token.press("Enter");
  await expect(page.getByRole("alert")).toContainText("The token is not valid");
  await expectAccessible(page);
  await token.fill(server.token);
  await token.press("Enter");
  await expect(titleOf(page)).toHaveText("Runs");

  const tab = await context.newPage();
  await tab.goto(`${server.origin}/#/cluster`);
  await expect(titleOf(tab)).toHaveText("Cluster");
});

test("the keyboard goes to a run or a pipeline by name", async ({ page, project }) => {
  project.write("pipeline.yaml", GREET);
  await project.dagmar("run", "--run-id", "morning");
  await project.dagmar("run", "--run-id", "evening");
  const server = await project.ui();
  await page.goto(server.url());
  await expect(titleOf(page)).toHaveText("Home");
  expect(page.url()).not.toContain(server.token);

  const dialog = page.getByRole("dialog", { name: "Go to" });
  await page.keyboard.press("Control+k");
  await expect(dialog.getByRole("option")).toHaveText([/greet/, /evening/, /morning/]);
  await expectAccessible(page);
  await page.keyboard.type("morn");
  await expect(dialog.getByRole("option")).toHaveText([/morning/]);
  await expect(dialog.getByRole("listbox")).toHaveAttribute("aria-busy", "false");
  await page.keyboard.press("Enter");
  await expect(titleOf(page)).toHaveText("morning");
  await expect(dialog).toBeHidden();
});

// Browsers share six connections to a server among all tabs.
test("a hidden tab holds no connections, and catches up later", async ({ page, project }) => {
  project.write("pipeline.yaml", WAITING);
  await project.dagmar("run", "--run-id", "one", "--detach");
  const open = new Set<Request>();
  page.on("request", (request) => open.add(request));
  page.on("requestfinished", (request) => open.delete(request));
  page.on("requestfailed", (request) => open.delete(request));
  const openMethods = () => [...open].map((request) => request.url().split("/").at(-1)).sort();
  await page.goto((await project.ui()).url("/run/one?tab=logs"));
  await expect(linesOn(page)).toHaveText(["said hello"]);
  await expect.poll(openMethods).toEqual(["ReadLogs", "WatchRun"]);

  await setHidden(page, true);
  await expect.poll(openMethods).toEqual([]);
  project.write("go");
  await setHidden(page, false);
  await expect(linesOn(page)).toHaveText(["said hello", "said goodbye"]);
});

/** Under automation, every tab counts as visible. */
const setHidden = (page: Page, isHidden: boolean) =>
  page.evaluate((hidden) => {
    Object.defineProperties(document, {
      hidden: { value: hidden, configurable: true },
      visibilityState: { value: hidden ? "hidden" : "visible", configurable: true },
    });
    document.dispatchEvent(new Event("visibilitychange", { bubbles: true }));
  }, isHidden);

test("an exported run opens without any actions", async ({ page, project }) => {
  project.write(
    "pipeline.yaml",
    "name: greet\nsteps: {talk: {command: 'echo said hello; exit 1'}}",
  );
  await project.exec("run", "--run-id", "one");
  await project.dagmar("export", "one");
  await project.dagmar("rm", "one");
  await page.goto((await project.ui("one.tar")).url());
  await expect(page.getByRole("banner")).toContainText("one.tar");
  await expect(page.getByRole("rowheader")).toHaveText(["greet"]);
  await expect(page.getByRole("region", { name: "Needs attention" })).toBeHidden();

  await page.getByRole("link", { name: /^one, failed/ }).click();
  await expect(page.getByText("said hello").first()).toBeVisible();
  await expect(page.getByRole("button", { name: /Retry/ })).toHaveCount(0);
  await page.getByRole("navigation", { name: "Main" }).getByRole("link", { name: "Runs" }).click();
  await expect(page.getByRole("rowheader")).toHaveText(["one"]);
});
