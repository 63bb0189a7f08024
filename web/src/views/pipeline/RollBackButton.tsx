import { Undo2 } from "lucide-preact";
import { useState } from "preact/hooks";
import { useAction } from "@/api/actions";
import { newRequestId } from "@/api/client";
import { useCan } from "@/api/queries";
import { Button } from "@/components/Button";
import { Dialog } from "@/components/Dialog";
import { Loaded } from "@/components/Feedback";
import { RollbackEffect, reportRollback } from "./RolledBack";
import { useVersionDiff, VersionChanges } from "./VersionChanges";

interface Props {
  name: string;
  version: number;
  current: number;
}

/** Makes a version current, after showing what that changes. */
export function RollBackButton(props: Props) {
  const [isOpen, setOpen] = useState(false);
  if (!useCan("PipelineService/RollBackPipeline")) return null;
  return (
    <>
      <Button small icon={Undo2} onClick={() => setOpen(true)}>
        {labelOf(props)}
      </Button>
      {isOpen && <RollBackDialog {...props} onClose={() => setOpen(false)} />}
    </>
  );
}

const labelOf = ({ version, current }: Props) =>
  `${version < current ? "Roll back to" : "Restore"} version ${version}`;

function RollBackDialog({ onClose, ...props }: Props & { onClose: () => void }) {
  const { name, version, current } = props;
  const diff = useVersionDiff(name, current, version);
  const rollBack = useAction("PipelineService/RollBackPipeline", {
    onSuccess: ({ rolledBack }) => {
      reportRollback(`Version ${version} of ${name} is now current`, rolledBack);
      onClose();
    },
  });
  return (
    <Dialog
      title={`${labelOf(props)}?`}
      submitLabel={version < current ? "Roll back" : "Restore"}
      action={rollBack}
      onSubmit={() => rollBack.run({ name, version, requestId: newRequestId() })}
      onClose={onClose}
    >
      <p>
        New runs of {name} will use version {version} instead of version {current}. Runs in progress
        keep their version.
      </p>
      {version < current && <RollbackEffect />}
      <h3>What will change</h3>
      <Loaded query={diff}>{({ changes }) => <VersionChanges changes={changes} />}</Loaded>
    </Dialog>
  );
}
