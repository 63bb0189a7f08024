import { expect, test } from "@playwright/test";
import { bestPreview } from "./formats";
import { contentUrl, resolveReference, unescapePath } from "./paths";

test("any name can be part of a URL", () => {
  const selector = { runId: "r", step: "each[0]", path: "a b/é?#%.csv" };
  expect(contentUrl(selector)).toBe("./artifacts/r/a%20b/%c3%a9%3f%23%25.csv?step=each%5B0%5D");
  const rawPath = unescapePath("é/caf\\xe9");
  expect(contentUrl({ runId: "r", rawPath })).toBe("./artifacts/r/%c3%a9/caf%e9?step=");
  expect(unescapePath("plain")).toBeUndefined();
});

test("references stay among the artifacts", () => {
  const resolve = (reference: string) => resolveReference("out/docs/card.md", reference);
  expect(["a%20b.png?raw", "./../plot.png"].map(resolve)).toEqual([
    "out/docs/a b.png",
    "out/plot.png",
  ]);
  for (const outside of ["", "/a.png", "//host/a.png", "HTTP://host/a", "%2e%2e/../../a", "#a"]) {
    expect(resolve(outside), outside).toBeUndefined();
  }
});

test("an image is opened first, if it is stored", () => {
  const files = ["model.pkl", "LICENSE", "a.csv", "b.PNG"].map((path) => ({ path, size: 1 }));
  const first = (count: number) => bestPreview(files.slice(0, count))?.path;
  expect([4, 3, 2, 1].map(first)).toEqual(["b.PNG", "a.csv", "LICENSE", "model.pkl"]);
  expect(bestPreview(files.map((file, index) => ({ ...file, hashOnly: index === 3 })))).toEqual({
    ...files[2],
    hashOnly: false,
  });
});
