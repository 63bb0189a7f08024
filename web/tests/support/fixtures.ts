import { join } from "node:path";
import AxeBuilder from "@axe-core/playwright";
import { type BrowserContext, test as base, expect, type Page } from "@playwright/test";
import { Project } from "./project";

export { expect };

/** A build of the UI to test instead of the embedded one, which saves building Dagmar again. */
const BUNDLE = process.env.DAGMAR_WEB_BUNDLE;

async function serveBundle(context: BrowserContext, directory: string) {
  await context.route(
    ({ pathname }) => /^\/(assets\/.*|favicon\.svg)?$/.test(pathname),
    async (route) => {
      const { pathname } = new URL(route.request().url());
      if (pathname !== "/") return route.fulfill({ path: join(directory, pathname) });
      const policy = (await route.fetch()).headers()["content-security-policy"] ?? "";
      const headers = { "content-security-policy": policy };
      return route.fulfill({ path: join(directory, "index.html"), headers });
    },
  );
}

export const test = base.extend<{ project: Project }>({
  // biome-ignore lint/correctness/noEmptyPattern: Playwright reads dependencies from the pattern
  project: async ({}, provide) => {
    const project = new Project();
    await provide(project);
    await project.dispose();
  },
  context: async ({ context }, provide) => {
    if (BUNDLE) await serveBundle(context, BUNDLE);
    await provide(context);
  },
  // Every test also fails on an uncaught exception, or if the UI violates its own security policy.
  page: async ({ page }, provide) => {
    const errors: string[] = [];
    await page.exposeFunction("reportToTest", (error: string) => errors.push(error));
    await page.addInitScript(`if (window === top && location.pathname === "/") {
      addEventListener("error", (event) => reportToTest(event.error?.stack ?? event.message));
      addEventListener("unhandledrejection", (event) => reportToTest(String(event.reason)));
      addEventListener("securitypolicyviolation", (event) => {
        if (!window.allowBlockedContent) reportToTest(event.violatedDirective + " " + event.blockedURI);
      });
    }`);
    await provide(page);
    expect(errors).toEqual([]);
  },
});

/** Checks the current view with axe in both themes, and that it fits the width of a phone. */
export async function expectAccessible(page: Page) {
  await expect(page.getByRole("status", { name: "Loading" })).toHaveCount(0);
  const viewport = page.viewportSize() ?? { width: 0, height: 0 };
  const audit = async (colorScheme: "light" | "dark") => {
    await page.emulateMedia({ colorScheme, reducedMotion: "reduce" });
    await expect(page.locator("html")).toHaveAttribute("data-theme", colorScheme);
    // The content of a frame is an artifact.
    const { violations } = await new AxeBuilder({ page })
      .setLegacyMode()
      .options({ iframes: false })
      .analyze();
    const found = violations.flatMap(({ id, nodes }) =>
      nodes.map(({ html, failureSummary }) => `${id}: ${html}\n${failureSummary}`),
    );
    expect(found, `axe, ${colorScheme}`).toEqual([]);
  };
  await page.setViewportSize({ width: 375, height: 740 });
  await audit("dark");
  await expect.poll(() => page.evaluate(() => document.documentElement.scrollWidth)).toBe(375);
  await page.setViewportSize(viewport);
  await audit("light");
}
