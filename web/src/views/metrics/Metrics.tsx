import { lazy } from "@/components/lazy";
import type { MetricsProps } from "./MetricsPanel";

/** Live curves and last values of the run on display (path "") or of a step. */
export const Metrics = lazy<MetricsProps>(
  async () => (await import("./MetricsPanel")).MetricsPanel,
);
