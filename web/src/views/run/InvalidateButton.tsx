import { OctagonX } from "lucide-preact";
import { useState } from "preact/hooks";
import { useAction } from "@/api/actions";
import { useLiveRun } from "@/api/live-run";
import { useCall, useCan } from "@/api/queries";
import type { InvalidateRunResponse } from "@/api/schema";
import { Button } from "@/components/Button";
import { Dialog } from "@/components/Dialog";
import { Loaded, Message, Notice } from "@/components/Feedback";
import { TextField } from "@/components/Form";
import { toast } from "@/components/Toasts";
import { capitalize, plural } from "@/lib/format";
import { StaleRuns, useResultStatus } from "./ResultStatus";

/** Invalidates the run on display, which must have ended, after showing what was built from it. */
export function InvalidateButton() {
  const { problem } = useResultStatus();
  const [isOpen, setOpen] = useState(false);
  const isInvalidated = problem && !problem.stale;
  if (!useCan("RunService/InvalidateRun") || isInvalidated) return null;
  return (
    <>
      <Button icon={OctagonX} onClick={() => setOpen(true)}>
        Invalidate
      </Button>
      {isOpen && <InvalidateDialog onClose={() => setOpen(false)} />}
    </>
  );
}

function InvalidateDialog({ onClose }: { onClose: () => void }) {
  const { runId } = useLiveRun();
  const [reason, setReason] = useState("");
  const dryRun = useCall("RunService/InvalidateRun", { runId, dryRun: true });
  const invalidate = useAction("RunService/InvalidateRun", {
    onSuccess: ({ warnings = [] }) => {
      toast(warnings.length > 0 ? { warnings } : `Invalidated ${runId}`);
      onClose();
    },
  });
  return (
    <Dialog
      title={`Invalidate ${runId}?`}
      submitLabel="Invalidate run"
      danger
      disabled={!dryRun.isSuccess || dryRun.isFetching}
      action={invalidate}
      onSubmit={() => invalidate.run({ runId, reason: reason.trim() })}
      onClose={onClose}
    >
      <p>
        The run will count as failed, and references to it will fail. Its files stay. This cannot be
        undone.
      </p>
      <div role="status">
        <Loaded query={dryRun}>{(response) => <Consequences {...response} />}</Loaded>
      </div>
      <TextField
        label="Reason"
        hint="What is wrong with its results."
        required
        value={reason}
        onChange={setReason}
      />
    </Dialog>
  );
}

function Consequences(response: InvalidateRunResponse) {
  const { staleRunCount = 0, aliases = [], warnings = [] } = response;
  const count = Number(staleRunCount);
  return (
    <Notice tone={count + aliases.length + warnings.length > 0 ? "warning" : "info"}>
      <strong>
        {count > 0 ? `${plural(count, "run")} will be stale.` : "No run was built from it."}
      </strong>
      <StaleRuns {...response} />
      {aliases.length > 0 && <p>Affected aliases: {aliases.map(({ name }) => name).join(", ")}</p>}
      {warnings.map((warning) => (
        <p key={warning}>
          <Message text={capitalize(warning)} />
        </p>
      ))}
    </Notice>
  );
}
