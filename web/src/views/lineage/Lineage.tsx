import { Fingerprint, HardDrive, Waypoints } from "lucide-preact";
import { Fragment } from "preact";
import { useCall } from "@/api/queries";
import type { GetLineageResponse } from "@/api/schema";
import { EmptyState, Loaded, Notice } from "@/components/Feedback";
import { Segmented } from "@/components/Form";
import { Card, Meta, Page } from "@/components/Page";
import { plural, shortHash } from "@/lib/format";
import { navigate, urls, useRoute } from "@/lib/router";
import { Diagram } from "./Diagram";
import { describeSize } from "./items";
import { OtherProducers, OtherVersions, RunLinks } from "./Related";
import { StepTable } from "./StepTable";

const DIRECTIONS = [
  ["backward", "Upstream"],
  ["forward", "Downstream"],
] as const;
const MAX_NAMED_RUNS = 5;

export function Lineage({ sha256 }: { sha256: string }) {
  const { run, path, direction } = useRoute().query;
  const forward = direction === "forward";
  const lineage = useCall("RunService/GetLineage", {
    sha256Prefix: sha256,
    ...(forward ? { forward, path } : { runId: run }),
  });
  const artifact = lineage.data?.artifact;
  const name = path ?? artifact?.path;
  const turn = (to: string) =>
    navigate(urls.lineage(sha256, { run, path: name, direction: to === "forward" ? to : "" }));
  const runCrumbs = run ? [{ label: run, href: urls.run(run, { tab: "artifacts" }) }] : [];
  return (
    <Page
      title={`Lineage of ${name ?? shortHash(sha256)}`}
      crumbs={[{ label: "Runs", href: urls.runs() }, ...runCrumbs]}
      description={
        forward
          ? "Every result that used this file, directly or not."
          : "The steps, data and code that this file came from."
      }
      meta={
        <>
          <Meta icon={Fingerprint} label="SHA-256">
            <code title={sha256}>{shortHash(sha256)}</code>
          </Meta>
          {artifact?.size && (
            <Meta icon={HardDrive} label="Size">
              {describeSize(artifact)}
            </Meta>
          )}
        </>
      }
      actions={
        <Segmented
          label="Direction"
          options={DIRECTIONS}
          value={forward ? "forward" : "backward"}
          onChange={turn}
        />
      }
    >
      <Loaded query={lineage}>
        {({ steps, otherProducers, otherVersions, runLinks, ...limits }) => (
          <>
            <Limits {...limits} />
            {steps ? (
              <>
                <Diagram key={`${direction} ${run}`} steps={steps} subject={sha256} />
                <StepTable steps={steps} />
              </>
            ) : (
              <NoSteps forward={forward} />
            )}
            {runLinks && <RunLinks links={runLinks} />}
            {otherProducers && <OtherProducers references={otherProducers} />}
            {otherVersions && <OtherVersions versions={otherVersions} path={path} />}
          </>
        )}
      </Loaded>
    </Page>
  );
}

function NoSteps({ forward }: { forward: boolean }) {
  const title = `No step is known to have ${forward ? "read" : "produced"} this file`;
  return (
    <Card flush>
      <EmptyState icon={Waypoints} title={title}>
        {!forward && "It may be a raw input, or its run may have been removed. "}
        Dagmar knows the artifacts and parameters of every step. With{" "}
        <code>dagmar run --trace</code>, it also records all other files.
      </EmptyState>
    </Card>
  );
}

/** Why the lineage may be incomplete. */
function Limits({ truncated, untracedRuns = [] }: GetLineageResponse) {
  const unnamedCount = untracedRuns.length - MAX_NAMED_RUNS;
  return (
    <>
      {truncated && (
        <Notice tone="warning">The search reached its limit, so steps may be missing.</Notice>
      )}
      {untracedRuns.length > 0 && (
        <Notice>
          Steps without a trace may also have read this file in{" "}
          {untracedRuns.slice(0, MAX_NAMED_RUNS).map((runId, index) => (
            <Fragment key={runId}>
              {index > 0 && ", "}
              <a href={urls.run(runId)}>{runId}</a>
            </Fragment>
          ))}
          {unnamedCount > 0 && ` and ${plural(unnamedCount, "other run")}`}.
        </Notice>
      )}
    </>
  );
}
