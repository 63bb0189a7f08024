import { expect, test } from "@playwright/test";
import { parseCsv } from "./csv";
import { parseDocument } from "./document";
import { externalUrl, Outline } from "./markup";
import { svgSize } from "./svg";
import { describeExtent } from "./table";
import { indentJson, isBinary } from "./text";

test("the head of a CSV file leaves out its partial row", () => {
  const table = parseCsv({ text: 'city;n\n"a;\nb";1.5\nc;2\nd;', isTruncated: true });
  expect(table.columns).toEqual([
    { name: "city", isNumeric: false, cells: ["a;\nb", "c"] },
    { name: "n", isNumeric: true, cells: ["1.5", "2"] },
  ]);
  expect(describeExtent(table)).toBe("first 2 rows · 2 columns");
});

test("a table is bounded in both directions", () => {
  const text = `${"1,".repeat(499)}1\n`.repeat(201);
  expect(describeExtent(parseCsv({ text, isTruncated: false }))).toBe(
    "first 100 of 200 rows · first 100 of 500 columns",
  );
});

test("JSON is indented without changing its values", () => {
  expect(indentJson('{"a{":[1,\n 2],"b":{},"c":[12345678901234567890,"\\"x')).toBe(
    '{\n  "a{": [1, 2],\n  "b": {},\n  "c": [\n    12345678901234567890,\n    "\\"x',
  );
  expect(indentJson("[".repeat(10_000)).length).toBeLessThan(1_000_000);
});

test("text in a legacy encoding is not binary", () => {
  expect(["caf\ufffd au lait", "a\0b", "\ufffda\ufffd"].map(isBinary)).toEqual([false, true, true]);
});

test("the size of an SVG file comes from its attributes", () => {
  const size = (attributes: string) => Object.values(svgSize(`<?xml?><svg ${attributes}>`));
  expect(size('stroke-width="2" width="432pt" height="3in"')).toEqual([576, 288]);
  expect(size('width="100%" viewBox="0 0 40,10"')).toEqual([800, 200]);
  expect(size('width="99999999" height="x"')).toEqual([16_000, 16_000]);
});

test("links lead only to other websites", () => {
  const check = (href: string) => externalUrl(href, "http://ui:7700");
  expect(check("https://example.com/a#b")).toBe("https://example.com/a#b");
  const refused = ["#/runs", "/", "//ui:7700", "HTTP://x@UI:7700/#/", "http://other/#token=a"];
  expect([...refused, " javascript:alert(1)", "data:text/html,a"].filter(check)).toEqual([]);
});

test("headings skip no level", () => {
  const outline = new Outline();
  expect([2, 5, 6, 4, 1, 3].map((level) => outline.add(level))).toEqual([3, 4, 5, 4, 3, 4]);
});

test("a document has a bounded number of elements", () => {
  const text = `<p><b id=1><b id=2>${"<p>x".repeat(50_000)}`;
  const { blocks, isTruncated } = parseDocument({ text, isTruncated: false, isNotebook: false });
  expect(blocks).toEqual([{ type: "html", html: `<p><b><b>${"<p>x".repeat(19_997)}` }]);
  expect(isTruncated).toBe(true);
});

test("a notebook may have any shape", () => {
  const parse = (notebook: unknown) =>
    parseDocument({ text: JSON.stringify(notebook), isTruncated: false, isNotebook: true }).blocks;
  const outputs = [{ output_type: "stream", text: ["10%\r", "\x1b[32m100%\x1b[0m\n", 7] }];
  expect(
    parse({ cells: [null, { source: {} }, { cell_type: "code", source: "f()", outputs }] }),
  ).toEqual([
    { type: "code", text: "f()", language: "python" },
    { type: "text", text: "100%" },
  ]);
  expect(() => parse(null)).toThrow("not a Jupyter notebook");
});

test("a notebook says if it shows only the description of an output", () => {
  const outputs = [{ "text/plain": "3" }, { "text/plain": "<Figure>", "image/svg+xml": "<svg/>" }];
  const cell = { cell_type: "code", source: "f()", outputs: outputs.map((data) => ({ data })) };
  const text = JSON.stringify({ cells: [cell] });
  expect(parseDocument({ text, isTruncated: false, isNotebook: true }).blocks.slice(1)).toEqual([
    { type: "text", text: "3" },
    { type: "text", text: "<Figure>\nOpen the notebook in Jupyter to see this output." },
  ]);
});
