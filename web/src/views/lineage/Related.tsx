// What a search has found besides the lineage itself.

import type { FileVersion, RunLink } from "@/api/schema";
import { Card } from "@/components/Page";
import { Pager, Table } from "@/components/Table";
import { formatCount, shortHash } from "@/lib/format";
import { usePage } from "@/lib/paging";
import { urls, withQuery } from "@/lib/router";
import { parseReference } from "./items";

const PAGE_SIZE = 10;

export function OtherProducers({ references }: { references: string[] }) {
  const { rows, pager } = usePage("producers", references, PAGE_SIZE);
  return (
    <Card title="Also produced by" note={formatCount(references.length)} flush>
      <Table label="Other steps that produced the same content">
        <thead>
          <tr>
            <th scope="col">Run</th>
            <th scope="col">Step</th>
            <td />
          </tr>
        </thead>
        <tbody>
          {rows.map(parseReference).map(({ runId, path }) => (
            <tr key={`${runId}/${path}`}>
              <RunAndStep runId={runId} step={path} />
              <td data-numeric>
                <a href={withQuery({ run: runId, offset: undefined })}>Trace this copy</a>
              </td>
            </tr>
          ))}
        </tbody>
      </Table>
      <Pager {...pager} />
    </Card>
  );
}

export function OtherVersions({ versions, path }: { versions: FileVersion[]; path?: string }) {
  const { rows, pager } = usePage("versions", versions, PAGE_SIZE);
  return (
    <Card title="Runs that read other versions" note={formatCount(versions.length)} flush>
      <Table label="Steps that read this path with other content">
        <thead>
          <tr>
            <th scope="col">Run</th>
            <th scope="col">Step</th>
            <th scope="col">Version</th>
          </tr>
        </thead>
        <tbody>
          {rows.map(({ runId, step, sha256 }) => (
            <tr key={`${runId} ${sha256}`}>
              <RunAndStep runId={runId} step={step} />
              <td>
                <a href={urls.lineage(sha256, { path, direction: "forward" })}>
                  <code>{shortHash(sha256)}</code>
                </a>
              </td>
            </tr>
          ))}
        </tbody>
      </Table>
      <Pager {...pager} />
    </Card>
  );
}

export function RunLinks({ links }: { links: RunLink[] }) {
  const { rows, pager } = usePage("links", links, PAGE_SIZE);
  return (
    <Card title="Between runs" note={formatCount(links.length)} flush>
      <Table label="Runs that were built from other runs">
        <thead>
          <tr>
            <th scope="col">Run</th>
            <th scope="col">Used</th>
            <th scope="col">As</th>
          </tr>
        </thead>
        <tbody>
          {rows.map(({ runId, runRemoved, sourceRunId, sourceRemoved, description }) => (
            <tr key={`${runId} ${sourceRunId} ${description}`}>
              <th scope="row">
                <LinkedRun runId={runId} isRemoved={runRemoved} />
              </th>
              <td>
                <LinkedRun runId={sourceRunId} isRemoved={sourceRemoved} />
              </td>
              <td>{description}</td>
            </tr>
          ))}
        </tbody>
      </Table>
      <Pager {...pager} />
    </Card>
  );
}

const LinkedRun = ({ runId, isRemoved }: { runId?: string; isRemoved?: boolean }) =>
  isRemoved ? <span>{runId} (removed)</span> : <a href={urls.run(runId)}>{runId}</a>;

const RunAndStep = ({ runId, step }: { runId?: string; step?: string }) => (
  <>
    <th scope="row">
      <a class="name" href={urls.run(runId)}>
        {runId}
      </a>
    </th>
    <td>
      <a href={urls.step(runId, step)}>{step}</a>
    </td>
  </>
);
