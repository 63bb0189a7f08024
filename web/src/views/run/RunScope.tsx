import { SearchX } from "lucide-preact";
import type { ComponentChildren } from "preact";
import { isNotFound } from "@/api/client";
import { LiveRunContext, useFollowedRun } from "@/api/live-run";
import { EmptyState, Loaded } from "@/components/Feedback";
import { Card, Page } from "@/components/Page";
import { urls } from "@/lib/router";

/** Follows a run for the views inside, which read it with `useLiveRun`. */
export function RunScope({ runId, children }: { runId: string; children: ComponentChildren }) {
  const { progress, run } = useFollowedRun(runId);
  if (run && !isNotFound(progress.error)) {
    return <LiveRunContext.Provider value={run}>{children}</LiveRunContext.Provider>;
  }
  return (
    <Page title={runId} crumbs={[{ label: "Runs", href: urls.runs() }]} wide>
      {isNotFound(progress.error) ? (
        <Card flush>
          <EmptyState icon={SearchX} title="There is no such run">
            It may have been removed. <a href={urls.runs({ search: runId })}>Search all runs</a>.
          </EmptyState>
        </Card>
      ) : (
        <Loaded query={progress}>{() => null}</Loaded>
      )}
    </Page>
  );
}
