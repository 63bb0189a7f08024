import { expect, test } from "@playwright/test";
import { toRequest } from "./filters";
import { varyingFirst, withoutBounds } from "./rows";
import { parseSearch, withParameter } from "./search";

test("a search has text and parameters", () => {
  expect(parseSearch('rate=0.1 sweep city="New York" where=a=b typing=')).toEqual({
    text: "sweep",
    parameters: { rate: "0.1", city: "New York", where: "a=b" },
  });
});

test("any value survives being added to a search", () => {
  for (const value of ["plain", "", 'a "b" c=d', "\\", "two\nlines"]) {
    const search = withParameter("sweep a=1 b=2", "a", JSON.stringify(value));
    expect(parseSearch(search)).toEqual({ text: "sweep", parameters: { a: value, b: "2" } });
  }
  expect(withParameter("", "sizes", "[1, 2]")).toBe('sizes="[1, 2]"');
});

test("a range of dates includes its last day, and invalid filters are ignored", () => {
  const { since, until, states } = toRequest({ since: "soon", until: "2026-12-31", state: "odd" });
  expect([since, until, states]).toEqual([undefined, new Date(2027, 0, 1).toISOString(), []]);
});

test("the parameters that vary within a pipeline come first", () => {
  const row = (pipeline: string, a: string, b: string) => ({
    run: { pipeline },
    parameters: [
      { name: "a", json: a },
      { name: "b", json: b },
    ],
  });
  const rows = varyingFirst([row("one", "1", "1"), row("one", "1", "2"), row("other", "3", "3")]);
  expect(rows.map(({ parameters }) => parameters[0]?.name)).toEqual(["b", "b", "a"]);
});

test("the bounds of a partition are left out", () => {
  const parameters = [
    { name: "day", json: '"2026-12-22"' },
    { name: "day_end" },
    { name: "x_end" },
  ];
  expect(withoutBounds(parameters, "2026-12-22").map(({ name }) => name)).toEqual(["day", "x_end"]);
  expect(withoutBounds(parameters)).toEqual(parameters);
});
