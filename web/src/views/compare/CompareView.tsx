import { lazy } from "@/components/lazy";

/** Compares the run `rightId` with the baseline `leftId`, or offers runs to compare `leftId` with. */
export const CompareView = lazy(async () => (await import("./Compare")).Compare);
