import { Undo2 } from "lucide-preact";
import { useState } from "preact/hooks";
import { useAction } from "@/api/actions";
import { newRequestId } from "@/api/client";
import { useCall, useCan } from "@/api/queries";
import type { Release } from "@/api/schema";
import { Button } from "@/components/Button";
import { Dialog } from "@/components/Dialog";
import { Card, Facts } from "@/components/Page";
import { RollbackEffect, reportRollback } from "./RolledBack";

/** The latest release that has changed a pipeline, and has not been rolled back. */
export function ReleaseCard({ name }: { name: string }) {
  // The dialog keeps its release, even if another one is deployed while it is open.
  const [undoing, setUndoing] = useState<Release>();
  const canRollBack = useCan("PipelineService/RollBackRelease");
  const releases = useCall("PipelineService/ListReleases", {}).data?.releases ?? [];
  const release = releases.find((other) => !other.isRolledBack && other.pipelines?.includes(name));
  if (!release) return null;
  return (
    <Card
      title={`Release ${release.number}`}
      actions={
        canRollBack && (
          <Button small icon={Undo2} onClick={() => setUndoing(release)}>
            Roll back release
          </Button>
        )
      }
    >
      <Facts
        facts={[
          ["Deployed by", release.author],
          ["Pipelines", release.pipelines?.join(", ")],
        ]}
      />
      {undoing && <RollBackDialog release={undoing} onClose={() => setUndoing(undefined)} />}
    </Card>
  );
}

function RollBackDialog({ release, onClose }: { release: Release; onClose: () => void }) {
  const { number, pipelines = [] } = release;
  const rollBack = useAction("PipelineService/RollBackRelease", {
    onSuccess: ({ rolledBack }) => {
      reportRollback(`Rolled back release ${number}`, rolledBack);
      onClose();
    },
  });
  return (
    <Dialog
      title={`Roll back release ${number}?`}
      submitLabel="Roll back"
      action={rollBack}
      onSubmit={() => rollBack.run({ number, requestId: newRequestId() })}
      onClose={onClose}
    >
      <p>These pipelines return to the versions that were active before: {pipelines.join(", ")}.</p>
      <p>Those that the release has added are paused. Runs in progress keep their version.</p>
      <RollbackEffect />
    </Dialog>
  );
}
