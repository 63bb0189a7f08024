import { Button } from "@/components/Button";
import { ErrorNotice, Loaded, Loading } from "@/components/Feedback";
import { Page } from "@/components/Page";
import { urls } from "@/lib/router";
import { Comparison } from "./Comparison";
import { RunHeader } from "./RunHeader";
import { RunPicker } from "./RunPicker";
import { type Runs, useProgress } from "./sides";

export function Compare({ leftId, rightId }: { leftId: string; rightId?: string }) {
  const crumbs = [{ label: "Runs", href: urls.runs() }];
  if (rightId) {
    return (
      <Page title="Compare runs" crumbs={crumbs}>
        <BothRuns key={`${leftId}/${rightId}`} leftId={leftId} rightId={rightId} />
      </Page>
    );
  }
  return (
    <Page
      title={`Compare ${leftId} with another run`}
      crumbs={[...crumbs, { label: leftId, href: urls.run(leftId) }]}
    >
      <OneRun runId={leftId} />
    </Page>
  );
}

function OneRun({ runId }: { runId: string }) {
  return (
    <Loaded query={useProgress(runId)}>{({ summary = {} }) => <RunPicker run={summary} />}</Loaded>
  );
}

function BothRuns({ leftId, rightId }: { leftId: string; rightId: string }) {
  const [left, right] = [useProgress(leftId), useProgress(rightId)];
  const error = left.error ?? right.error;
  if (error) {
    const remaining = (left.error ? right : left).data?.summary?.runId;
    return (
      <>
        <ErrorNotice error={error} />
        {remaining && (
          <div>
            <Button href={urls.compare(remaining)}>Compare {remaining} with another run</Button>
          </div>
        )}
      </>
    );
  }
  if (!left.data?.summary || !right.data?.summary) return <Loading />;
  const runs: Runs = [left.data.summary, right.data.summary];
  return (
    <>
      <RunHeader runs={runs} />
      <Comparison runs={runs} />
    </>
  );
}
