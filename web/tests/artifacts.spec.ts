import { text } from "node:stream/consumers";
import { gzipSync } from "node:zlib";
import type { Page } from "@playwright/test";
import { parquetWriteBuffer } from "hyparquet-writer";
import { expect, expectAccessible, test } from "./support/fixtures";
import type { Project } from "./support/project";

const PIXEL =
  "iVBORw0KGgoAAAANSUhEUgAAAAEAAAABCAYAAAAfFcSJAAAADUlEQVR42mNk+M9QDwADhgGAWjR9awAAAABJRU5ErkJggg==";
const PNG = Buffer.from(PIXEL, "base64");

/** Runs a pipeline that stores the directory `out`, with these files. */
async function store(
  project: Project,
  files: Record<string, string | Uint8Array>,
  command = "echo",
) {
  for (const [name, content] of Object.entries(files)) project.write(`out/${name}`, content);
  const steps = { make: { command, catalog: { put: ["out"] } } };
  project.write("pipeline.yaml", JSON.stringify({ steps }));
  await project.dagmar("run", "--run-id", "one");
}

const tree = (page: Page) => page.getByRole("navigation", { name: "Artifacts" });

/** Selects a file in the tree, and returns its card. */
async function open(page: Page, name: string) {
  await tree(page).getByRole("link", { name }).click();
  return page.getByRole("region", { name });
}

const notebook = (markdown: string, outputs: object[]) =>
  JSON.stringify({
    cells: [
      { cell_type: "markdown", source: [markdown] },
      { cell_type: "code", source: ["fit()"], execution_count: 1, outputs },
    ],
  });

test("a user browses, previews and downloads the files of a run", async ({ page, project }) => {
  const parquet = parquetWriteBuffer({
    columnData: [{ name: "amount", data: Array.from({ length: 2500 }, (_, row) => row + 0.25) }],
    codec: "GZIP",
    compressors: { GZIP: (bytes) => gzipSync(bytes) },
  });
  const files = {
    "card.md": "# Model\n\n#### Results\n\n![The plot](plot.png)\n\n- [x] tested",
    "cities.csv": "city,people\nOslo,717710\n",
    "curve.svg": '<svg xmlns="http://www.w3.org/2000/svg" width="4000pt" height="2000pt"/>',
    "fit.ipynb": notebook("## Training", [
      { output_type: "display_data", data: { "image/png": PIXEL } },
      { output_type: "execute_result", data: { "text/html": "<table><tr><th><th>loss</table>" } },
      { output_type: "error", traceback: ["\x1b[31mValueError\x1b[0m: no data"] },
    ]),
    "orders.parquet": new Uint8Array(parquet),
    "plot.png": PNG,
    "scores.json": '{"id":12345678901234567890}',
    weights: Uint8Array.of(0, 1, 2),
  };
  const command = `cd out && ln -s cities.csv latest.csv && echo Latin-1 > "$(printf 'caf\\351.txt')"
    mkdir -p a/b/c && for n in $(seq 1000 2200); do echo "part $n" > a/b/c/$n.txt; done`;
  await store(project, files, command);
  await page.goto((await project.ui()).url("/run/one?tab=artifacts&file=out/plot.png"));
  await expect(page.getByRole("img", { name: "out/plot.png" })).toHaveJSProperty("naturalWidth", 1);

  await expect(await open(page, "cities.csv")).toContainText("1 row · 2 columns");
  const downloading = page.waitForEvent("download");
  await page.getByRole("button", { name: "Download" }).click();
  const download = await downloading;
  expect(download.suggestedFilename()).toBe("cities.csv");
  expect(await text(await download.createReadStream())).toBe(files["cities.csv"]);
  await expect(page.getByRole("link", { name: "Lineage" })).toHaveAttribute(
    "href",
    /^#\/lineage\/\w{64}\?run=one&path=out%2Fcities.csv$/,
  );
  await expect(await open(page, "latest.csv")).toContainText(/link to cities.csv.*Oslo/);
  await expect(await open(page, "caf\\xe9.txt")).toContainText("Latin-1");
  await expect(await open(page, "scores.json")).toContainText('"id": 12345678901234567890');
  await expect(await open(page, "weights")).toContainText("Binary file");

  await expect(await open(page, "orders.parquet")).toContainText("First 100 of 2,500 rows");
  await expect(page.getByRole("columnheader", { name: "amount double" })).toBeVisible();
  await expect(page.getByRole("cell", { name: "99.25" })).toBeAttached();
  await expectAccessible(page);

  await open(page, "card.md");
  await expect(page.getByRole("heading", { name: "Results", level: 4 })).toBeVisible();
  await expect(page.getByRole("img", { name: "The plot" })).toHaveJSProperty("naturalWidth", 1);

  await expect(await open(page, "fit.ipynb")).toContainText(/Training.*fit\(\).*ValueError: no/s);
  await expect(page.getByRole("img", { name: "Output" })).toHaveJSProperty("naturalWidth", 1);
  await expectAccessible(page);

  const frame = (await open(page, "curve.svg")).locator("iframe");
  await expect.poll(async () => (await frame.boundingBox())?.width).toBeGreaterThan(500);
  expect((await frame.boundingBox())?.width).toBeLessThan(1100);

  await tree(page).getByRole("button", { name: "a 1,201 files" }).click();
  await expect(tree(page).getByRole("button", { name: "a/b/c" })).toBeVisible();
  await expect(tree(page).getByRole("link", { name: /^1\d+\.txt/ })).toHaveCount(100);
  await tree(page).getByRole("button", { name: "Show more" }).click();
  await expect(tree(page).getByRole("link", { name: /^1\d+\.txt/ })).toHaveCount(200);
  await page.getByRole("searchbox", { name: "Filter files" }).fill("2199");
  await open(page, "2199.txt");
  await page.reload();
  await expect(page.getByText("part 2199")).toBeVisible();
  await expect(tree(page).getByRole("link")).toHaveCount(1);
});

/** Tries each way out of the sandbox, and writes the outcomes into the element `report`. */
const ATTACK = `
  const attempts = {
    token: () => sessionStorage.getItem("dagmar-token"),
    storage: () => localStorage.length,
    cookies: () => document.cookie,
    database: () => indexedDB.open("a"),
    parent: () => parent.sessionStorage.getItem("dagmar-token"),
    channel: () => new Promise((resolve, reject) => {
      const tabs = new BroadcastChannel("dagmar-token");
      tabs.onmessage = resolve;
      tabs.postMessage("");
      setTimeout(reject, 1000);
    }),
    api: () => fetch("/dagmar.v1.RunService/ListRuns", { method: "POST", mode: "no-cors" }),
    network: () => fetch("http://evil.test/", { mode: "no-cors" }),
    popup: () => open("http://evil.test/").closed,
    navigation: () => {
      if (top === window) throw new Error("it is the top page");
      top.location.href = "http://evil.test/";
    },
  };
  const outcomes = Object.entries(attempts).map(([name, attempt]) =>
    Promise.resolve().then(attempt).then(() => [name], () => []));
  Promise.all(outcomes).then((names) => {
    const report = { origin: window.origin, referrer: document.referrer, escapes: names.flat() };
    document.getElementById("report").textContent = JSON.stringify(report);
  });`;
const CONTAINED = JSON.stringify({ origin: "null", referrer: "", escapes: [] });

test("scripts in HTML and SVG cannot leave their sandbox", async ({ page, context, project }) => {
  await store(project, {
    "attack.html": `<p id="report"></p><script>${ATTACK}</script>`,
    "attack.svg": `<svg xmlns="http://www.w3.org/2000/svg"><text id="report" y="20"/>
      <script><![CDATA[${ATTACK}]]></script></svg>`,
  });
  const server = await project.ui();
  const requests: string[] = [];
  context.on("request", (request) => requests.push(request.url()));
  await context.route("http://evil.test/**", (route) => route.fulfill({ body: "" }));
  await page.goto(server.url("/run/one?tab=artifacts"));

  for (const name of ["attack.html", "attack.svg"]) {
    const card = await open(page, name);
    const frame = card.locator("iframe");
    await expect(card).toContainText("Sandboxed");
    await expect(frame).toHaveAttribute("sandbox", "allow-scripts");
    await expect(frame.contentFrame().locator("#report")).toHaveText(CONTAINED);

    const tab = await context.newPage();
    await tab.goto(`${server.origin}/${await frame.getAttribute("src")}`);
    await expect(tab.locator("#report")).toHaveText(CONTAINED);
    await tab.close();
  }
  await expectAccessible(page);
  expect(context.pages()).toEqual([page]);
  expect(page.url()).toContain(`${server.origin}/#/run/one`);
  expect(requests.filter((url) => url.includes(server.token))).toEqual([]);
});

test("scripts start only in a file that the user chose", async ({ page, project }) => {
  const script = '<script>document.getElementById("state").textContent = "ran"</script>';
  project.write("out/a.html", `<p id="state">idle</p>${script}`);
  project.write("out/b.md", "![Plot](../plot.svg)");
  project.write("out/c.html", "<p>No scripts</p>");
  project.write(
    "plot.svg",
    `<svg xmlns="http://www.w3.org/2000/svg"><text id="state" y="20">idle</text>${script}</svg>`,
  );
  project.write(
    "pipeline.yaml",
    `steps:
  report: {command: echo, catalog: {put: [out]}}
  plot: {command: echo, catalog: {put: [plot.svg]}}
  review: {type: approval, needs: [report, plot], show: [out/a.html, out/c.html]}
`,
  );
  await project.dagmar("run", "--run-id", "one", "--detach");
  const server = await project.ui();
  const frame = page.locator("iframe").first();
  const runScripts = page.getByRole("button", { name: "Run scripts" });
  const expectScripts = async (state: "idle" | "ran") => {
    await expect(frame.contentFrame().locator("#state")).toHaveText(state);
    await expect(frame).toHaveAttribute("sandbox", state === "ran" ? "allow-scripts" : "");
  };

  await page.goto(server.url("/run/one"));
  await expectScripts("idle");
  await expect(page.getByRole("figure", { name: "a.html" })).toContainText("Scripts are off");
  await expect(page.getByRole("figure", { name: "c.html" })).toContainText("Sandboxed");
  await expectAccessible(page);
  await runScripts.click();
  await expectScripts("ran");
  await expect(runScripts).toHaveCount(0);

  await page.goto(server.url("/run/one/report?tab=artifacts"));
  await expect(tree(page).getByRole("link", { name: "a.html" })).toHaveAttribute("aria-current");
  await expectScripts("idle");
  await open(page, "a.html");
  await expectScripts("ran");
  await open(page, "b.md");
  await expectScripts("idle");

  await project.dagmar("approve", "one/review");
  await project.dagmar("wait", "one");
});

test("a document that cannot be rendered is shown as text", async ({ page, project }) => {
  await store(project, {
    "cells.ipynb": '{"cells":[null,{"cell_type":"code","source":{"a":1}}]}',
    "cut.ipynb": '{"cells":[{"cell_type":',
    "quotes.md": `${">".repeat(20_000)} deep`,
  });
  await page.goto((await project.ui()).url("/run/one?tab=artifacts"));
  await expect(await open(page, "quotes.md")).toContainText(/cannot be rendered.*>>> deep/s);
  await expect(await open(page, "cells.ipynb")).toContainText(/cannot be rendered.*cell_type/s);
  await expect(await open(page, "cut.ipynb")).toContainText(/cannot be rendered.*cell_type/s);
  await expectAccessible(page);
});

test("hostile documents, names and tables are inert and bounded", async ({ page, project }) => {
  project.write("pipeline.yaml");
  const server = await project.ui();
  const markup = `<script>window.attacked = 1</script><style>body { display: none }</style>
<img src="x.png" onerror="window.attacked = 1"><img src="http://evil.test/a.png" alt="remote">
<svg onload="window.attacked = 1"></svg><iframe src="/"></iframe>
<form action="http://evil.test"><input name="token"><button>Sign in</button></form>
<p id="app" class="stack" style="position: fixed" onclick="window.attacked = 1">Styled</p>
<a href="javascript:window.attacked = 1">script</a> <a href="#token=planted">fragment</a>
<a href="${server.origin}/#/runs">own</a> <a href="https://example.com/" target="_top">paper</a>`;
  const name = "<img src=x onerror=attacked=1>.txt";
  await store(project, {
    [name]: "<script>window.attacked = 1</script>",
    "attack.md": `${markup}\n\n[more](javascript:window.attacked=1)`,
    "attack.ipynb": notebook("[more](javascript:window.attacked=1)", [
      { output_type: "display_data", data: { "text/html": markup } },
      { output_type: "display_data", data: { "application/javascript": "window.attacked = 1" } },
    ]),
    "broken.parquet": "PAR1 and nothing else",
    "broken.png": "<script>window.attacked = 1</script>",
    "deep.json": "[".repeat(1_000_000),
    "nested.md": "<div>".repeat(100_000),
    "wide.csv": `${"a,".repeat(1_000_000)}\n`,
  });
  const requests: string[] = [];
  page.on("request", (request) => requests.push(request.url()));
  // The browser reports the styles while it parses them for the sanitiser.
  await page.addInitScript("window.allowBlockedContent = true");
  await page.goto(server.url("/run/one?tab=artifacts"));

  for (const document of ["attack.md", "attack.ipynb"]) {
    const content = (await open(page, document)).getByRole("group", { name: "Preview of" });
    await expect(content).toContainText("x.png");
    await expect(content.getByRole("link")).toHaveText(["paper"]);
    await expect(content.getByRole("link")).toHaveAttribute("rel", "noopener noreferrer");
    await expect(content.getByRole("link")).toHaveAttribute("target", "_blank");
    await expect(content.locator("script, style, img, iframe, form, input")).toHaveCount(0);
    await expect(content.getByText("Styled")).toHaveJSProperty("outerHTML", "<p>Styled</p>");
  }
  await expect(await open(page, name)).toContainText("<script>");
  await expect(await open(page, "broken.parquet")).toContainText("not a Parquet file");
  await expect(await open(page, "broken.png")).toContainText("The image is damaged");
  await expect(await open(page, "deep.json")).toContainText("Only the start");
  await expect(await open(page, "nested.md")).toContainText(/Only the start|cannot be rendered/);
  await expect(await open(page, "wide.csv")).toContainText("first 100 columns");
  expect(await page.evaluate("window.attacked")).toBeUndefined();
  const isLeak = (url: string) => !url.startsWith(server.origin) || url.includes(server.token);
  expect(requests.filter(isLeak)).toEqual([]);
});

test("an approver sees the evidence beside the buttons", async ({ page, project }) => {
  project.write("out/plot.png", PNG);
  project.write("out/report.html", '<input aria-label="Threshold">');
  project.write(
    "pipeline.yaml",
    `steps:
  evaluate: {command: echo, catalog: {put: [out]}}
  review:
    type: approval
    needs: [evaluate]
    message: Ship it?
    show: [out/plot.png, out/report.html, out/absent.csv]
  announce: {type: approval, needs: [review]}
`,
  );
  await project.dagmar("run", "--run-id", "one", "--detach");
  const server = await project.ui();
  await page.goto(server.url("/run/one"));
  const review = page.getByRole("region", { name: "review needs approval" });
  await expect(review).toContainText("Ship it?");
  await expect(review).toContainText("names out/absent.csv, but no earlier step stored");
  await expect(review.getByRole("img")).toHaveJSProperty("naturalWidth", 1);

  // The run is reloaded all the time, but the frame is not.
  const threshold = review.locator("iframe").contentFrame().getByLabel("Threshold");
  await threshold.fill("0.5");
  await page.waitForResponse("**/ExplainRun");
  await expectAccessible(page);
  await expect(threshold).toHaveValue("0.5");

  await review.getByRole("link", { name: "out/plot.png" }).click();
  await expect(page.getByRole("region", { name: "out/plot.png" }).getByRole("img")).toBeVisible();
  await page.goto(server.url("/run/one/evaluate?tab=artifacts"));
  await expect(tree(page).getByRole("link", { name: "plot.png" })).toHaveAttribute("aria-current");
  await page.goto(server.url("/run/one"));
  await review.getByRole("button", { name: "Approve" }).click();

  const announce = page.getByRole("region", { name: "announce needs approval" });
  await announce.getByLabel("Comment").fill("Not on a Friday");
  await announce.getByRole("button", { name: "Reject" }).click();
  await expect(announce).toHaveCount(0);
  await expect(page.getByText("Not on a Friday").first()).toBeVisible();
});
