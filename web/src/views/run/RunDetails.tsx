import { useLiveRun } from "@/api/live-run";
import { useRunRecord } from "@/api/runs";
import type { RunContext } from "@/api/schema";
import { Loaded } from "@/components/Feedback";
import { Card, Facts } from "@/components/Page";
import { Values } from "@/components/Values";
import { formatDateTime, parseTime } from "@/lib/format";
import { urls } from "@/lib/router";
import { startedAt } from "@/lib/states";
import { renderCommit } from "./RunMeta";

export function RunDetails() {
  const record = useRunRecord(useLiveRun().summary);
  return (
    <Loaded query={record}>
      {({ initialParameters = [], finalParameters = [], context = {} }) => {
        const initial = new Map(initialParameters.map(({ name, json }) => [name, json]));
        const changed = finalParameters.filter(({ name, json }) => initial.get(name) !== json);
        return (
          <div class="columns">
            <div class="stack">
              <Card title="Parameters" note="at the start">
                {initial.size > 0 ? (
                  <Values values={initialParameters} />
                ) : (
                  <p class="muted small">The run has no parameters.</p>
                )}
              </Card>
              {changed.length > 0 && (
                <Card title="Final parameters" note="added or changed by steps">
                  <Values values={changed} />
                </Card>
              )}
            </div>
            <Card title="Context">
              <Context context={context} />
            </Card>
          </div>
        );
      }}
    </Loaded>
  );
}

function exactTime(time?: string) {
  const parsed = parseTime(time);
  return parsed && formatDateTime(parsed);
}

const runLink = (runId?: string) => runId && <a href={urls.run(runId)}>{runId}</a>;
const code = (text?: string) => text && <code>{text}</code>;

function Context({ context }: { context: RunContext }) {
  const { summary } = useLiveRun();
  const isRetried = Boolean(summary.generation);
  const { executor, submitter, firstSubmitter = submitter } = context;
  return (
    <Facts
      facts={[
        ["Scheduled for", exactTime(context.scheduledTime)],
        ["Started", exactTime(startedAt(summary))],
        ["Last retried", isRetried && exactTime(summary.submitTime)],
        ["Ended", exactTime(summary.endTime)],
        ["Submitted by", firstSubmitter?.name],
        ["Retried by", isRetried && submitter?.name],
        ["Host", context.clientHost],
        ["Project", code(context.project)],
        ["Pipeline file", code(context.pipelineFile)],
        ["Parameters file", code(context.parametersFile)],
        ["Configuration file", code(context.configurationFile)],
        ["Commit", renderCommit(context)],
        ["Executor", executor?.kind],
        ["Image", code(executor?.dockerImage ?? executor?.podImage)],
        ["Reuses results of", runLink(context.originalRunId)],
        ["Reproduces", runLink(context.reproduction?.originalRunId)],
        ["Idempotency key", code(context.deployment?.idempotencyKey)],
        ["Client", context.client],
      ]}
    />
  );
}
