import type { Page } from "@playwright/test";
import { expect, expectAccessible, test } from "./support/fixtures";
import type { Project } from "./support/project";

const pipeline = (team: string) => `
name: report-of-${team}
steps:
  write: {command: "echo canary of ${team} > note.txt", catalog: {put: [note.txt]}}
  review: {type: approval, needs: [write], show: [note.txt], role: operator, second_person: true}
`;

/** Starts a run named `one` in each of two namespaces. */
async function startTeams(project: Project) {
  const [server] = await project.cluster();
  for (const team of ["etl", "ml"]) {
    await project.dagmar("namespace", "create", team, "--runs", "4", "--cpus", "16");
    project.write("pipeline.yaml", pipeline(team));
    await project.dagmar("run", "--namespace", team, "--run-id", "one", "--detach");
  }
  return server;
}

const switcherOf = (page: Page) => page.getByRole("combobox", { name: "Namespace" });

test("a member sees only their own namespace, and its quota", async ({ page, project }) => {
  const { origin } = await startTeams(project);
  const grant = ["viewer", "--for", "anna", "--namespace", "ml", "--quiet"];
  const token = await project.dagmar("token", "create", ...grant);
  await page.goto(`${origin}/#token=${token.trim()}/run/one`);
  await expect(page.getByText("canary of ml")).toBeVisible();
  await expect(page).toHaveURL(`${origin}/?namespace=ml#/run/one`);
  await expect(page.getByRole("region", { name: "review needs approval" })).toContainText(
    /at least the role operator.*second person/,
  );
  await expectAccessible(page);

  await page.getByRole("link", { name: "Cluster" }).click();
  await expect(page.getByRole("region", { name: "Quota of ml" })).toContainText("Live runs 1 of 4");
  await expect(switcherOf(page).getByRole("option")).toHaveText(["ml"]);
  await expect(page.getByText("dagmar pool set NAME SIZE --namespace ml")).toBeVisible();
  await expectAccessible(page);
  await expect(page.getByRole("alert")).toHaveCount(0);

  for (const name of ["etl", "unknown"]) {
    await page.goto(`${origin}/?namespace=${name}#/run/one`);
    await expect(page.getByText(`You have no role in a namespace named ${name}`)).toBeVisible();
  }
  await expectAccessible(page);
  await switcherOf(page).selectOption("ml");
  await expect(page.getByRole("rowheader")).toHaveText(["report-of-ml"]);
});

test("`dagmar ui` starts in its namespace, and switches to others", async ({ page, project }) => {
  await startTeams(project);
  await page.goto((await project.ui("--namespace", "ml")).url("/run/one"));
  await expect(page.getByText("canary of ml")).toBeVisible();

  await switcherOf(page).selectOption("etl");
  await expect(page.getByRole("rowheader")).toHaveText(["report-of-etl"]);
  await page.goto(page.url().replace(/#.*/, "#/run/one/write?tab=artifacts&file=note.txt"));
  await expect(page.getByText("canary of etl", { exact: true })).toBeVisible();
  const download = page.waitForEvent("download");
  await page.getByRole("button", { name: /Download/ }).click();
  await (await download).saveAs(project.path("downloaded"));
  expect(project.read("downloaded")).toBe("canary of etl\n");

  await switcherOf(page).selectOption("default");
  await expect(page.getByText("dagmar run pipeline.yaml --namespace default")).toBeVisible();
  await expectAccessible(page);
});
