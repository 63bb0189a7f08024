import { lazy } from "@/components/lazy";

/** A pipeline, deployed or not. Its code is not part of the first load. */
export const PipelineView = lazy<{ name: string }>(
  async () => (await import("./PipelinePage")).PipelinePage,
);
