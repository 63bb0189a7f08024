// How quickly a run of 100,000 steps, or of `DAGMAR_BENCH_STEPS`, opens and updates.

import type { Page } from "@playwright/test";
import { expect, test } from "./support/fixtures";

const STEPS = Number(process.env.DAGMAR_BENCH_STEPS ?? 100_000);
const CHAINS = 1000;
const SAMPLES = 5;
/** Lets the reloads of one sample finish before the next. */
const PAUSE_MS = 1000;

/** The gates keep the run live. Each ends when its file appears, and records the time. */
function pipeline(): string {
  const gates = Array.from({ length: SAMPLES }, (_, index) => {
    const command = `until [ -e go${index} ]; do sleep 0.005; done; date +%s%3N > ended${index}`;
    return `  gate${index}: {command: '${command}', resources: {cpus: 0.1}}`;
  });
  const stubs = Array.from({ length: STEPS }, (_, index) => {
    const needs = index < CHAINS ? "" : `, needs: [s${index - CHAINS}]`;
    return `  s${index}: {type: stub${needs}}`;
  });
  return ["steps:", ...gates, ...stubs].join("\n");
}

/** The time of the first frame with a match. It is taken in the page, without the driver's delay. */
async function timeOfDisplay(page: Page, selector: string): Promise<number> {
  const find = (wanted: string) => (document.querySelector(wanted) ? Date.now() : 0);
  const time = await page.waitForFunction(find, selector, { polling: "raf", timeout: 300_000 });
  return time.jsonValue();
}

async function report(name: string, measure: (sample: number) => Promise<number>) {
  const times = [];
  for (let sample = 0; sample < SAMPLES; sample++) times.push(await measure(sample));
  times.sort((a, b) => a - b);
  console.log(`${name}: ${times[Math.floor(SAMPLES / 2)]} ms (${times[0]} to ${times.at(-1)})`);
}

const stepLink = (name: string) => `main a[href$="/run/large/${name}"]`;
const doneRow = (name: string) => `li:has(a[href$="/${name}"]) [role="img"][aria-label="done"]`;

test(`a run of ${STEPS} steps`, async ({ page, project }) => {
  project.write("pipeline.yaml", pipeline());
  await project.dagmar("run", "--run-id", "large", "--detach");
  const server = await project.ui();

  const open = async (route: string, selector: string) => {
    await page.goto("about:blank");
    const start = Date.now();
    await page.goto(server.url(route), { waitUntil: "commit" });
    return (await timeOfDisplay(page, selector)) - start;
  };
  const reportOpening = async (phase: string) => {
    await report(`open the run, ${phase}`, () => open("/run/large", stepLink("gate0")));
    await report(`open its timeline, ${phase}`, () =>
      open("/run/large?tab=timeline", stepLink("gate0")),
    );
  };

  await reportOpening("live");
  await report("from the end of a step to its display", async (sample) => {
    await page.waitForTimeout(PAUSE_MS);
    const displayed = timeOfDisplay(page, doneRow(`gate${sample}`));
    project.write(`go${sample}`);
    return (await displayed) - Number(project.read(`ended${sample}`));
  });
  await expect
    .poll(() => project.dagmar("ls", "--state", "running", "--quiet"), { timeout: 300_000 })
    .not.toContain("large");
  await reportOpening("ended");
});
