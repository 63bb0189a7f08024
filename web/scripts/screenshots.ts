// Takes the documentation's screenshots from the cluster of `scripts/demo`.

import { readFileSync } from "node:fs";
import { join } from "node:path";
import { expect, type Page, test } from "@playwright/test";
import { Server } from "../tests/support/project";

const ASSETS = join(import.meta.dirname, "../../docs/assets");
const SETTLE_MS = 3000;

function demoServer(): Server {
  const { DAGMAR_ADDR: addresses, DAGMAR_TOKEN_FILE: tokenFile } = process.env;
  if (!addresses || !tokenFile) throw new Error("connect to the demo first; see README.md");
  return new Server(`http://${addresses.split(",")[0]}`, readFileSync(tokenFile, "utf8").trim());
}

interface Shot {
  route: string;
  height: number;
  colorScheme?: "dark";
  /** Leads from the route to the view. */
  act?: (page: Page) => Promise<unknown>;
}

const SHOTS: Record<string, Shot> = {
  home: { route: "/", height: 860 },
  pipeline: { route: "/pipeline/elt", height: 700 },
  run: { route: "/run/sweep-wider?sort.fit=-metric.cv_accuracy", height: 800, colorScheme: "dark" },
  failure: {
    route: "/",
    height: 500,
    act: (page) =>
      page
        .getByRole("link", { name: /^Inspect/ })
        .first()
        .click(),
  },
  approval: { route: "/run/release-2", height: 800 },
  compare: { route: "/compare/release-1/release-2", height: 860, colorScheme: "dark" },
};

for (const [name, { route, height, colorScheme, act }] of Object.entries(SHOTS)) {
  test(name, async ({ page }) => {
    await page.setViewportSize({ width: 1360, height });
    await page.emulateMedia({ colorScheme, reducedMotion: "reduce" });
    await page.goto(demoServer().url(route));
    await act?.(page);
    // The network is never idle while a run is watched.
    await page.waitForTimeout(SETTLE_MS);
    await expect(page.getByRole("status", { name: "Loading" })).toHaveCount(0);
    await page.screenshot({ path: join(ASSETS, `web-ui-${name}.png`) });
  });
}
