import { expect, test } from "@playwright/test";
import { commitUrl } from "./forge";

test("every form of a remote links to the same commit", () => {
  for (const remote of [
    "https://github.com/acme/etl",
    "https://ann:secret@github.com/acme/etl.git",
    "ssh://git@github.com:22/acme/etl.git",
    "git@github.com:acme/etl.git",
  ]) {
    expect(commitUrl(remote, "abc123")).toBe("https://github.com/acme/etl/commit/abc123");
  }
});

test("other remotes and commits are not linked", () => {
  for (const remote of ["", "/srv/git/etl", "javascript:alert(1)", "https://github.com.evil/a/b"]) {
    expect(commitUrl(remote, "abc123")).toBeUndefined();
  }
  expect(commitUrl("https://github.com/acme/etl", "../settings")).toBeUndefined();
});
