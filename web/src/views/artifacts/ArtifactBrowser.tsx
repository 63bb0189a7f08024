import { FolderOpen } from "lucide-preact";
import { useLiveRun } from "@/api/live-run";
import { useLoad } from "@/api/queries";
import { EmptyState, Loaded } from "@/components/Feedback";
import { Card } from "@/components/Page";
import { useRoute } from "@/lib/router";
import { isLive } from "@/lib/states";
import styles from "./ArtifactBrowser.module.css";
import { FileCard } from "./FileCard";
import { FileTree } from "./FileTree";
import { bestPreview, isStored } from "./formats";
import { type Listing, list, type Scope } from "./listing";

/** The artifacts of the run on display (step "") or of a step. The query parameter `file` selects a path. */
export function ArtifactBrowser({ step }: { step: string }) {
  const { runId, summary } = useLiveRun();
  const scope = { runId, step };
  const root = useLoad(["artifacts", scope], (signal) => list({ selector: scope }, signal), {
    follow: runId,
  });
  return (
    <Loaded query={root}>
      {(root) =>
        root.entries.length > 0 ? (
          <Browser key={step} scope={scope} root={root} />
        ) : (
          <Card flush>
            <EmptyState icon={FolderOpen} title={`No artifacts${isLive(summary) ? " yet" : ""}`}>
              Files appear here when a step lists them under <code>catalog.put</code>, or returns
              them.
            </EmptyState>
          </Card>
        )
      }
    </Loaded>
  );
}

function Browser({ scope, root }: { scope: Scope; root: Listing }) {
  const { file } = useRoute().query;
  // It does not follow the run, so that a new file cannot replace the one that is being read.
  const firstFile = useLoad(
    ["first artifact", scope],
    async (signal) => {
      const { entries } = await list({ selector: scope, recursive: true }, signal);
      // One large directory can fill the listing, and hide the files at the top.
      return bestPreview([...root.entries.filter(isStored), ...entries])?.path ?? "";
    },
    { enabled: !file },
  );
  const selected = file || firstFile.data;
  return (
    <div class={styles.browser}>
      <FileTree scope={scope} root={root} selected={selected} />
      {selected ? (
        <FileCard scope={scope} path={selected} isChosen={Boolean(file)} />
      ) : (
        <Card flush>
          <Loaded query={firstFile}>{() => null}</Loaded>
        </Card>
      )}
    </div>
  );
}
