import { Ban, GitCompareArrows, Pause, Play } from "lucide-preact";
import { useState } from "preact/hooks";
import { useAction } from "@/api/actions";
import { newRequestId } from "@/api/client";
import { useLiveRun } from "@/api/live-run";
import { useCan } from "@/api/queries";
import { Button } from "@/components/Button";
import { Dialog } from "@/components/Dialog";
import { TextField } from "@/components/Form";
import { toast } from "@/components/Toasts";
import { urls } from "@/lib/router";
import { hasEnded, isInterrupted } from "@/lib/states";
import { InvalidateButton } from "./InvalidateButton";
import { PromoteButton } from "./PromoteButton";
import { RetryButton } from "./RetryButton";

export function RunActions() {
  const { runId, summary } = useLiveRun();
  const canCompare = useCan("RunService/DiffRuns");
  return (
    <>
      {canCompare && (
        <Button icon={GitCompareArrows} href={urls.compare(runId)}>
          Compare
        </Button>
      )}
      {hasEnded(summary) ? (
        <>
          {summary.status === "RUN_STATUS_SUCCEEDED" && <PromoteButton />}
          <InvalidateButton />
          <RetryButton />
        </>
      ) : (
        <>
          <PauseButton />
          <CancelButton />
        </>
      )}
    </>
  );
}

/** One button pauses and resumes, so that it keeps the focus. */
function PauseButton() {
  const { runId, summary } = useLiveRun();
  const pause = useAction("RunService/PauseRun", { onError: toast });
  const resume = useAction("RunService/ResumeRun", { onError: toast });
  const isStopped = summary.state === "RUN_STATE_PAUSED" || isInterrupted(summary);
  const { isAllowed, isPending } = isStopped ? resume : pause;
  if (!isAllowed) return null;
  const toggle = () => {
    const request = { requestId: newRequestId(), runId };
    if (isStopped) resume.run(request);
    else pause.run(request);
  };
  return (
    <Button
      variant={isStopped ? "primary" : "default"}
      icon={isStopped ? Play : Pause}
      busy={isPending}
      onClick={toggle}
    >
      {isStopped ? "Resume" : "Pause"}
    </Button>
  );
}

function CancelButton() {
  const [isOpen, setOpen] = useState(false);
  if (!useCan("RunService/CancelRun")) return null;
  return (
    <>
      <Button variant="danger" icon={Ban} onClick={() => setOpen(true)}>
        Cancel
      </Button>
      {isOpen && <CancelDialog onClose={() => setOpen(false)} />}
    </>
  );
}

function CancelDialog({ onClose }: { onClose: () => void }) {
  const { runId } = useLiveRun();
  const [comment, setComment] = useState("");
  const cancel = useAction("RunService/CancelRun", { onSuccess: onClose });
  const reason = comment.trim();
  return (
    <Dialog
      title={`Cancel ${runId}?`}
      submitLabel="Cancel run"
      cancelLabel="Keep the run"
      danger
      action={cancel}
      onSubmit={() => cancel.run({ requestId: newRequestId(), runId, reason })}
      onClose={onClose}
    >
      <p>Running steps are stopped. Finished steps keep their results for a retry.</p>
      <TextField
        label="Reason"
        hint="Optional. It is recorded with the run."
        value={comment}
        onChange={setComment}
      />
    </Dialog>
  );
}
