import { lazy } from "@/components/lazy";

/** Live curves and last values of the run on display (path "") or of a step. */
export const Metrics = lazy<{ path: string; attempt?: number }>(
  async () => (await import("./MetricsPanel")).MetricsPanel,
);
