import { FileQuestion, Folder, Waypoints } from "lucide-preact";
import { useLoad } from "@/api/queries";
import { Button } from "@/components/Button";
import { EmptyState, Loaded } from "@/components/Feedback";
import { Card } from "@/components/Page";
import { formatSize, shortHash } from "@/lib/format";
import { urls, withQuery } from "@/lib/router";
import { ArtifactPreview } from "./ArtifactPreview";
import { DownloadButton } from "./DownloadButton";
import { isDirectory, isStored } from "./formats";
import { type Found, lookUp, type Scope } from "./listing";

interface Props {
  scope: Scope;
  path: string;
  isChosen: boolean;
}

/** The selected artifact, with its preview. */
export function FileCard({ scope, path, isChosen }: Props) {
  const query = useLoad(["artifact", scope, path], (signal) => lookUp(scope, path, signal), {
    follow: scope.runId,
  });
  const file = query.data;
  return (
    <Card
      title={path}
      note={file && <Details {...file} />}
      actions={file && <Actions {...file} />}
      flush
    >
      <Loaded query={query}>{(file) => <Content file={file} isChosen={isChosen} />}</Loaded>
    </Card>
  );
}

function Details({ artifact: { size, sha256 }, linkTarget }: Found) {
  return (
    <span class="row">
      {linkTarget && <span style={{ overflowWrap: "anywhere" }}>link to {linkTarget}</span>}
      {size && <span>{formatSize(size)}</span>}
      {sha256 && <code title={`SHA-256: ${sha256}`}>{shortHash(sha256)}</code>}
    </span>
  );
}

function Actions({ selector, artifact }: Found) {
  const { sha256, path } = artifact;
  return (
    <>
      {sha256 && (
        <Button small icon={Waypoints} href={urls.lineage(sha256, { run: selector.runId, path })}>
          Lineage
        </Button>
      )}
      {isStored(artifact) && <DownloadButton selector={selector} />}
    </>
  );
}

function Content({ file, isChosen }: { file: Found | null; isChosen: boolean }) {
  if (!file) {
    return (
      <EmptyState icon={FileQuestion} title="There is no such artifact">
        Select one of the files.
      </EmptyState>
    );
  }
  const { selector, artifact, linkTarget } = file;
  if (!isDirectory(artifact)) {
    return <ArtifactPreview selector={selector} artifact={artifact} isChosen={isChosen} />;
  }
  return (
    <EmptyState icon={Folder} title="This is a directory">
      {linkTarget ? (
        <a href={withQuery({ file: artifact.path })}>Follow the link</a>
      ) : (
        "Select one of its files."
      )}
    </EmptyState>
  );
}
