import type { Page } from "@playwright/test";
import { expect, test } from "./support/fixtures";

const LINES = 1_000_000;
const LIVE_SAMPLES = 21;

const report = (name: string, milliseconds: number) =>
  console.log(`${name}: ${Math.round(milliseconds)} ms`);

const percentile = (values: number[], fraction: number) =>
  values.toSorted((a, b) => a - b)[Math.floor((values.length - 1) * fraction)] ?? Number.NaN;

/** The time of the first frame in which the page has this text. */
async function timeOfDisplay(page: Page, text: string): Promise<number> {
  const time = await page.waitForFunction(
    (text) => document.body.textContent?.includes(text) && Date.now(),
    text,
    { timeout: 120_000 },
  );
  return Number(await time.jsonValue());
}

async function measure(name: string, page: Page, action: () => Promise<unknown>, text: string) {
  const start = Date.now();
  await action();
  report(name, (await timeOfDisplay(page, text)) - start);
}

/** The durations of frames while scrolling up quickly. */
const scrollFrames = (page: Page) =>
  page.getByRole("log").evaluate(async (log) => {
    const durations = [];
    let previous = await new Promise(requestAnimationFrame);
    while (durations.length < 120) {
      log.scrollBy(0, -100);
      const now = await new Promise(requestAnimationFrame);
      durations.push(now - previous);
      previous = now;
    }
    return durations;
  });

test("a log of 1,000,000 lines", async ({ page, project }) => {
  const format = String.raw`$(printf '\033[32mINFO\033[0m') loaded batch %.0f of the orders table`;
  project.write("talk.sh", `seq -f "${format}" ${LINES}`);
  project.write("pipeline.yaml", "steps:\n  talk: {command: sh talk.sh}");
  await project.dagmar("run", "--run-id", "one", "--quiet");
  const server = await project.ui();
  await page.goto(server.url("/runs"));
  await expect(page.getByRole("heading", { level: 1 })).toBeVisible();

  const start = Date.now();
  await page.goto(`${server.origin}/#/run/one/talk?tab=logs`);
  report("log, first lines", (await timeOfDisplay(page, "loaded batch")) - start);
  report("log, last line", (await timeOfDisplay(page, `batch ${LINES} `)) - start);
  await expect(page.getByText(`batch ${LINES} `)).toBeInViewport();

  const frames = await scrollFrames(page);
  report("log, median frame while scrolling", percentile(frames, 0.5));
  report("log, 95th percentile frame while scrolling", percentile(frames, 0.95));

  const box = page.getByRole("searchbox", { name: "Search the log" });
  const search = (text: string) => () => box.fill(text).then(() => box.press("Enter"));
  await measure("log, first search", page, search("batch 999999"), "batch 999999 of");
  await measure("log, search that matches every line", page, search("orders"), "1 of 1,000,000");
});

test("a live log", async ({ page, project }) => {
  project.write(
    "talk.py",
    `import os, time
print("ready", flush=True)
while not os.path.exists("go"):
    time.sleep(0.05)
for sample in range(${LIVE_SAMPLES}):
    time.sleep(0.317)
    print(f"sample {sample} at {time.time() * 1000:.0f}.", flush=True)`,
  );
  project.write("pipeline.yaml", "steps:\n  talk: {command: python3 talk.py}");
  await project.dagmar("run", "--run-id", "one", "--detach");
  await page.goto((await project.ui()).url("/run/one/talk?tab=logs"));
  await expect(page.getByRole("log")).toContainText("ready");
  project.write("go");
  const delays = [];
  for (let sample = 0; sample < LIVE_SAMPLES; sample++) {
    const displayed = await timeOfDisplay(page, `sample ${sample} at`);
    const line = await page.getByText(`sample ${sample} at`).textContent();
    delays.push(displayed - Number(/at (\d+)/.exec(line ?? "")?.[1]));
  }
  report("log, median delay of a live line", percentile(delays, 0.5));
  report("log, longest delay of a live line", percentile(delays, 1));
});
