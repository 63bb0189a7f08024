import { lazy } from "@/components/lazy";

/** Query parameters: `run`, `path`, and `direction`, which is backward unless it is `forward`. */
export const LineageView = lazy(async () => (await import("./Lineage")).Lineage);
