import type { Page } from "@playwright/test";
import { expect, test } from "./support/fixtures";
import type { Project, Server } from "./support/project";

/** Each part of the output waits for a file in the project's directory. */
const pipeline = (directory: string) => `
steps:
  talk:
    command: |
      for part in before during after; do
        until [ -e ${directory}/$part ]; do sleep 0.05; done
        echo "said $part"
      done
  last: {needs: [talk], command: echo said last}
`;

const ALL_LINES = ["said before", "said during", "said after", "said last"];

const linesOn = (page: Page) => page.getByRole("log").getByText(/^said /);
const bannerOn = (page: Page) => page.getByRole("status").filter({ hasText: "Reconnecting" });
const addressOf = ({ origin }: Server) => new URL(origin).host;

/** Starts three coordinators, and a run that has written its first line. */
async function startRun(page: Page, project: Project) {
  project.write("pipeline.yaml", pipeline(project.directory));
  const servers = await project.cluster(3);
  await page.goto(servers[0].url("/cluster"));
  const members = page.getByRole("region", { name: "Coordinators" }).getByRole("listitem");
  await expect(members.filter({ hasText: /follower.*healthy/ })).toHaveCount(2);
  const leaderText = await members.filter({ hasText: "leader" }).innerText();
  const leader = servers.find((server) => leaderText.includes(addressOf(server)));
  const [follower] = servers.filter((server) => server !== leader);
  if (!leader || !follower) throw new Error(`no coordinator matches ${leaderText}`);

  await project.dagmar("run", "--run-id", "one", "--detach");
  project.write("before");
  return { leader, follower, leaderName: `coordinator-${servers.indexOf(leader) + 1}` };
}

async function expectRunToEnd(page: Page) {
  await expect(page.getByRole("status", { name: "State of the run" })).toHaveText("done");
  await expect(linesOn(page)).toHaveText(ALL_LINES);
  await expect(bannerOn(page)).toBeHidden();
}

test("a run is followed through the loss of the leader", async ({ page, context, project }) => {
  const { leader, follower } = await startRun(page, project);
  const local = await context.newPage();
  await page.goto(follower.url("/run/one?tab=logs"));
  await local.goto((await project.ui()).url("/run/one?tab=logs"));
  const pages = [page, local];
  for (const it of pages) await expect(linesOn(it)).toHaveText(ALL_LINES.slice(0, 1));

  await project.dagmar("dev", "kill", "leader");
  project.write("during");
  for (const it of pages) await expect(linesOn(it)).toHaveText(ALL_LINES.slice(0, 2));
  project.write("after");
  for (const it of pages) await expectRunToEnd(it);

  await page.getByRole("link", { name: "Cluster" }).click();
  await expect(page.getByRole("listitem").filter({ hasText: addressOf(leader) })).toContainText(
    "unreachable",
  );
});

test("a page whose coordinator dies links to the others, and recovers", async ({
  page,
  context,
  project,
}) => {
  const { leader, leaderName, follower } = await startRun(page, project);
  // Unlike a coordinator's own token, this one is valid on all of them.
  const token = await project.dagmar("token", "create", "viewer", "--for", "anna", "--quiet");
  await page.goto(`${leader.origin}/#token=${token.trim()}/run/one?tab=logs`);
  await expect(linesOn(page)).toHaveText(ALL_LINES.slice(0, 1));

  await project.dagmar("dev", "kill", leaderName);
  project.write("during");
  await expect(bannerOn(page).getByRole("link")).toHaveCount(2);
  await expect(linesOn(page)).toHaveText(ALL_LINES.slice(0, 1));
  const link = bannerOn(page).getByRole("link", { name: addressOf(follower) });
  const other = await context.newPage();
  await other.goto((await link.getAttribute("href")) ?? "");
  await expect(linesOn(other)).toHaveText(ALL_LINES.slice(0, 2));

  await project.dagmar("dev", "start", leaderName);
  await expect(bannerOn(page)).toBeHidden();
  project.write("after");
  await expectRunToEnd(page);
});
