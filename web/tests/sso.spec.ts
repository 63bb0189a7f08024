import { spawn } from "node:child_process";
import { once } from "node:events";
import { join } from "node:path";
import { createInterface } from "node:readline";
import type { Page } from "@playwright/test";
import { test as base, expect, expectAccessible } from "./support/fixtures";

const PROVIDER = join(import.meta.dirname, "support/identity-provider.js");

/** `origin` is a follower of a cluster that trusts a real provider. */
const test = base.extend<{ origin: string }>({
  origin: async ({ project, context }, provide) => {
    const provider = spawn(process.execPath, [PROVIDER, "0"], {
      stdio: ["ignore", "pipe", "ignore"],
    });
    try {
      const [issuer] = await once(createInterface(provider.stdout), "line");
      // The provider's pages use a web font.
      await context.route(/^https:/, (route) => route.abort());
      project.write(
        "sso.toml",
        `[providers.Acme]
        issuer = "${issuer}"
        client_id = "dagmar"
        client_secret = "SECRET"
        bindings = [{ group = "ml-team", role = "submitter", namespace = "ml" }]`,
      );
      project.env.DAGMAR_SSO = project.path("sso.toml");
      await project.cluster(3);
      await project.dagmar("namespace", "create", "ml");
      const members = (await project.dagmar("cluster", "members")).split("\n");
      const follower = members.find((line) => /127\.0/.test(line) && !line.includes("leader"));
      await provide(`http://${follower?.match(/127\.0\.0\.1:\d+/)}`);
    } finally {
      provider.kill();
    }
  },
});

const titleOf = (page: Page) => page.getByRole("heading", { level: 1 });

const startSignIn = (page: Page) => page.getByRole("button", { name: "Sign in with Acme" }).click();

async function signIn(page: Page, user: string) {
  await page.context().clearCookies();
  await startSignIn(page);
  await page.locator("[name=login]").fill(user);
  await page.locator("[name=password]").fill("any");
  await page.getByRole("button", { name: "Sign-in" }).click();
  await page.getByRole("button", { name: "Continue" }).click();
}

test("a user signs in at the provider, and out of all tabs", async ({ page, context, origin }) => {
  await page.goto(`${origin}/#/runs`);
  await expect(titleOf(page)).toHaveText("Sign in");
  await expectAccessible(page);
  await signIn(page, "anna");
  await expect(titleOf(page)).toHaveText("Runs");
  await expect(page).toHaveURL(`${origin}/?namespace=ml#/runs`);
  await expect(page.getByRole("banner")).toContainText("anna@example.com (submitter)");
  await expectAccessible(page);

  const token = await page.evaluate(() => sessionStorage.getItem("dagmar-token"));
  const request = { headers: { authorization: `Bearer ${token}` }, data: {} };
  const isValid = async () =>
    (await page.request.post(`${origin}/dagmar.v1.WebService/GetSession`, request)).ok();
  expect(await isValid()).toBe(true);
  const tab = await context.newPage();
  await tab.goto(origin);
  await tab.getByRole("button", { name: "Sign out" }).click();
  await expect(titleOf(tab)).toHaveText("Sign in");
  await expect(titleOf(page)).toHaveText("Sign in");
  await expect.poll(isValid).toBe(false);
});

test("a sign-in fails without a role, or if it was tampered with", async ({ page, origin }) => {
  const alert = page.getByRole("alert");
  await page.goto(origin);
  await startSignIn(page);
  await page.getByRole("link", { name: "Cancel" }).click();
  await expect(alert).toContainText("access_denied");

  await signIn(page, "eve");
  await expect(alert).toContainText("has no role in this cluster");
  await expectAccessible(page);

  for (const [field, message] of Object.entries({
    state: "did not start in this tab",
    nonce: "belongs to another sign-in",
    codeChallenge: "invalid_grant",
  })) {
    await page.route(/StartBrowserLogin$/, (route) =>
      route.continue({ postData: { ...route.request().postDataJSON(), [field]: "A".repeat(43) } }),
    );
    await signIn(page, "anna");
    await expect(alert).toContainText(message);
  }
});

test("a device code is pending until the user confirms it", async ({ request, origin }) => {
  const call = async (method: string, data: object) =>
    (await request.post(`${origin}/dagmar.v1.LoginService/${method}`, { data })).json();
  const { deviceCode } = await call("StartDeviceLogin", {});
  expect(await call("Login", { deviceCode })).toEqual({ pending: {} });
  expect(await call("Login", { deviceCode: "guess" })).toMatchObject({ reason: "FORBIDDEN" });
});
