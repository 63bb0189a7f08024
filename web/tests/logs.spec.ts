import { text } from "node:stream/consumers";
import type { Page } from "@playwright/test";
import { expect, expectAccessible, test } from "./support/fixtures";

const output = (page: Page) => page.getByRole("log");
const line = (page: Page, content: string) => output(page).getByText(content, { exact: true });
const highlighted = (page: Page) => output(page).locator("[aria-current]");

async function download(page: Page) {
  const started = page.waitForEvent("download");
  await page.getByRole("button", { name: "Download the log" }).click();
  return text(await (await started).createReadStream());
}

async function setHidden(page: Page, value: boolean) {
  await page.evaluate((value) => {
    Object.defineProperty(document, "hidden", { value, configurable: true });
    document.dispatchEvent(new Event("visibilitychange"));
  }, value);
}

test("a long log opens at its error, and is searched, linked and downloaded", async ({
  page,
  project,
}) => {
  project.write(
    "talk.sh",
    String.raw`
for colour in 30 31 32 33 34 35 36 37 90 97 '30;43' '97;41' '38;5;226' '38;2;0;0;90'; do
  printf '\033[%smcolour\033[0m ' "$colour"
done
printf '\n10%%\r50%%\r100%%\n<b>a \033[1mneed\033[0mle</b>\n'
seq -f 'row %.0f' 500000
echo 'another NEEDLE'
echo 'ValueError: no rows'
exit 1`,
  );
  project.write("pipeline.yaml", "steps:\n  talk: {command: sh talk.sh}");
  await project.exec("run", "--run-id", "one", "--quiet");
  await page.goto((await project.ui()).url("/run/one/talk?tab=logs"));
  await expect(highlighted(page)).toContainText("ValueError: no rows");
  await expect(highlighted(page)).toBeInViewport();

  const search = page.getByRole("searchbox", { name: "Search the log" });
  await search.fill("needle");
  await expect(page.getByText("1 of 2", { exact: true })).toBeVisible();
  await expect(line(page, "<b>a needle</b>")).toBeInViewport();
  await expect(line(page, "100%")).toBeVisible();
  await page.getByRole("button", { name: "Show times" }).click();
  await expect(highlighted(page)).toContainText(/\d\d:\d\d:\d\d/);
  await expectAccessible(page);
  await search.press("Enter");
  await expect(line(page, "another NEEDLE")).toBeInViewport();

  await search.fill("row 250000");
  await page.getByRole("link", { name: "Line 250004" }).click();
  await page.reload();
  await expect(highlighted(page).last()).toContainText("row 250001");
  await expect(line(page, "row 250001")).toBeInViewport();

  // The log is taller than an element may be, yet scrolling moves it by the same distance.
  const top = async () => (await line(page, "row 250001").boundingBox())?.y ?? 0;
  const before = await top();
  await output(page).evaluate((element) => element.scrollBy(0, 600));
  await expect.poll(top).toBe(before - 600);
  await output(page).press("Home");
  await expect(line(page, "row 1")).toBeInViewport();

  const lines = (await download(page)).trimEnd().split("\n");
  expect(lines.slice(1, 4)).toEqual(["100%", "<b>a needle</b>", "row 1"]);
  expect(lines).toHaveLength(500_005);
});

test("the log of a run names its steps, and starts afresh after a retry", async ({
  page,
  project,
}) => {
  project.write(
    "pipeline.yaml",
    `steps:
  greet: {command: echo hello}
  check: {needs: [greet], command: cat verdict}`,
  );
  await project.exec("run", "--run-id", "one");
  await page.goto((await project.ui()).url("/run/one?tab=logs"));
  await expect(output(page)).toContainText("No such file");
  await expectAccessible(page);

  project.write("verdict", "all is well");
  await project.dagmar("retry", "one");
  await expect(line(page, "all is well")).toBeVisible();
  await expect(line(page, "hello")).toHaveCount(1);
  await output(page).getByRole("link", { name: "greet" }).click();
  await expect(page).toHaveURL(/run\/one\/greet/);
  await expect(output(page)).toHaveText("1hello");
});

test("a live log is followed, without gaps or duplicates after a failover", async ({
  page,
  project,
}) => {
  const gate = (name: string) => `until [ -e ${project.path(name)} ]; do sleep 0.05; done`;
  const rows = (from: number) => `seq -f 'row %g' ${from} ${from + 199}`;
  const script = [rows(1), gate("a"), rows(201), gate("b"), rows(401), gate("c"), rows(601)];
  project.write("pipeline.yaml", `steps:\n  talk: {command: "${script.join("; ")}"}`);
  const servers = await project.cluster(3);
  const { coordinators } = JSON.parse(project.read(".dagmar/dev/cluster.json"));
  const follower = servers.find((_, index) => !coordinators[index].leads) ?? servers[0];
  await project.dagmar("run", "--run-id", "one", "--detach");
  await page.goto(follower.url("/run/one/talk?tab=logs"));
  await expect(line(page, "row 200")).toBeInViewport();

  await output(page).press("Home");
  project.write("a");
  await expect(page.getByText("400 lines")).toBeVisible();
  await expect(line(page, "row 1")).toBeInViewport();
  await page.getByRole("button", { name: "Follow the output" }).click();
  await expect(line(page, "row 400")).toBeInViewport();

  await project.dagmar("dev", "kill", "leader");
  project.write("b");
  await expect(line(page, "row 600")).toBeInViewport();

  // Browsers share six connections to a server among all tabs.
  const closed = page.waitForEvent("requestfailed", (request) =>
    request.url().endsWith("/ReadLogs"),
  );
  await setHidden(page, true);
  await closed;
  project.write("c");
  await setHidden(page, false);
  await expect(line(page, "row 800")).toBeInViewport();
  const expected = Array.from({ length: 800 }, (_, index) => `row ${index + 1}\n`);
  expect(await download(page)).toBe(expected.join(""));
});
