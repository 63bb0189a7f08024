import { expect, test } from "@playwright/test";
import { describeWait, formatUsage, listNeeds, needsOtherWorker, usageOf } from "./resources";

const memory = { name: "memory", amount: 2 ** 31 };

test("a worker's resources are listed with their use", () => {
  const worker = { cpuMillis: 4000, cpuMillisUsed: 1500, resources: [memory] };
  expect(usageOf(worker).map(formatUsage)).toEqual(["1.5 of 4", "0 of 2.0 GiB"]);
  const memoryInUse = (used: number) => formatUsage({ name: "memory", used, total: 2 ** 31 });
  expect([2 ** 30, 2 ** 20].map(memoryInUse)).toEqual(["1.0 of 2.0 GiB", "1.0 MiB of 2.0 GiB"]);
});

test("queued steps say what they need", () => {
  const resources = [{ name: "gpus", amount: 1 }, memory];
  const labels = [{ key: "zone", value: "a" }, { key: "secret/TOKEN" }];
  expect(listNeeds({ cpuMillis: 500, resources, labels }).join(", ")).toBe(
    "0.5 CPUs, 1 GPU, 2.0 GiB of memory, zone=a, secret TOKEN",
  );
});

test("queued steps say why they wait", () => {
  const group = { busyWorkerCount: 2, undersizedWorkerCount: 1 };
  expect(describeWait(group)).toBe("2 workers are busy, 1 worker is too small");
  expect(describeWait({})).toBe("There are no workers");
  expect([group, { undersizedWorkerCount: 1 }].map(needsOtherWorker)).toEqual([false, true]);
});
