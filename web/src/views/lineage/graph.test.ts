import { expect, test } from "@playwright/test";
import type { LineageItem, LineageStep } from "@/api/schema";
import { buildGraph } from "./graph";

const file = (name: string, ...producers: string[]): LineageItem => ({
  name,
  artifact: { sha256: `hash of ${name}` },
  producers,
});
const times = <T>(length: number, make: (index: number) => T) =>
  Array.from({ length }, (_, index) => make(index));

function describeEdges(steps: LineageStep[], subject: string) {
  const { nodes, edges } = buildGraph(steps, `hash of ${subject}`);
  const names = new Map(
    nodes.map((node) => [node.id, node.kind === "file" ? node.label : node.steps[0].step]),
  );
  return edges
    .map(({ from, to, isValue }) => `${names.get(from)} ${isValue ? "~>" : "->"} ${names.get(to)}`)
    .sort();
}

test("steps are connected through files, and otherwise through values", () => {
  const value = (producer: string) => ({ name: "n", value: "1", producers: [producer] });
  const inputs = [file("raw", "r/load"), value("r/load"), value("r/count"), { name: "numpy" }];
  const steps = [
    { runId: "r", step: "fit", inputs, outputs: [file("model")] },
    { runId: "r", step: "count" },
    { runId: "r", step: "load", inputs: [file("load.py")], outputs: [file("raw")] },
  ];
  const expected = ["count ~> fit", "fit -> model", "load -> raw", "load.py -> load", "raw -> fit"];
  expect(describeEdges(steps, "model")).toEqual(expected);
});

test("the items of a map and their files are folded, except for the subject", () => {
  const steps = times(1000, (index) => ({
    runId: "r",
    step: `each[${index}].s`,
    inputs: [file("code")],
    outputs: [file(`part-${index}`)],
  }));
  const expected = ["code -> each[0].s", "each[0].s -> part-*", "each[0].s -> part-999"];
  expect(describeEdges(steps, "part-999")).toEqual(expected);
});

test("many runs and files give a bounded graph", () => {
  const outputs = times(10, (index) => file(`out-${index}`));
  const steps = times(1000, (run) => ({ runId: `r${run}`, inputs: [file("code")], outputs }));
  const { nodes, omittedStepCount } = buildGraph(steps, "hash of code");
  expect([nodes.length, omittedStepCount]).toEqual([1 + 40 * (1 + 5), 960]);
});
