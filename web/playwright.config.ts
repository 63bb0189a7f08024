import { existsSync } from "node:fs";
import { delimiter, join } from "node:path";
import { defineConfig } from "@playwright/test";

/** `DAGMAR_CHROMIUM`, or else the one in PATH, or else the one that Playwright has installed. */
function findChromium(): string | undefined {
  const directories = (process.env.PATH ?? "").split(delimiter);
  const candidates = ["chromium", "chromium-browser", "google-chrome"].flatMap((name) =>
    directories.map((directory) => join(directory, name)),
  );
  return process.env.DAGMAR_CHROMIUM ?? candidates.find(existsSync);
}

export default defineConfig({
  forbidOnly: Boolean(process.env.CI),
  reporter: "list",
  timeout: 180_000,
  expect: { timeout: 30_000 },
  use: {
    actionTimeout: 30_000,
    viewport: { width: 1360, height: 860 },
    locale: "en-US",
    timezoneId: "UTC",
    screenshot: "only-on-failure",
    launchOptions: { executablePath: findChromium() },
  },
  projects: [
    { name: "unit", testDir: "src", testMatch: "*.test.ts" },
    { name: "browser", testDir: "tests", testMatch: "*.spec.ts" },
    { name: "bench", testDir: "tests", testMatch: "*.bench.ts", timeout: 900_000 },
    { name: "screenshots", testDir: "scripts", testMatch: "screenshots.ts" },
  ],
});
