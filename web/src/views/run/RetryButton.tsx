import { RotateCw } from "lucide-preact";
import { useState } from "preact/hooks";
import { useAction } from "@/api/actions";
import { newRequestId } from "@/api/client";
import { useLiveRun } from "@/api/live-run";
import { useCall, useCan } from "@/api/queries";
import { Button } from "@/components/Button";
import { Dialog } from "@/components/Dialog";
import { Loaded } from "@/components/Feedback";
import { toast } from "@/components/Toasts";
import { hasEnded, isLive } from "@/lib/states";
import { useResultStatus } from "./ResultStatus";
import { RetryPlan } from "./RetryPlan";

interface Props {
  step?: string;
  /** Whether `step` has failed. No other step can be retried while the run is live. */
  hasFailed?: boolean;
  small?: boolean;
}

/** Retries the run on display, or one step, after showing the plan; null unless possible. */
export function RetryButton({ step, hasFailed, small }: Props) {
  const { summary } = useLiveRun();
  const [isOpen, setOpen] = useState(false);
  const isAllowed = useCan("RunService/RetryRun");
  const { replacingRunId } = useResultStatus();
  const hasSucceeded = summary.status === "RUN_STATUS_SUCCEEDED";
  const isPossible = hasEnded(summary)
    ? step || !hasSucceeded || summary.counts?.failed
    : isLive(summary) && hasFailed;
  if (!isAllowed || !isPossible || replacingRunId) return null;
  return (
    <>
      <Button
        variant={step || hasSucceeded ? "default" : "primary"}
        small={small}
        icon={RotateCw}
        onClick={() => setOpen(true)}
      >
        {step ? "Retry this step" : hasSucceeded ? "Retry failed steps" : "Retry"}
      </Button>
      {isOpen && <RetryDialog step={step} onClose={() => setOpen(false)} />}
    </>
  );
}

function RetryDialog({ step, onClose }: { step?: string; onClose: () => void }) {
  const { runId, summary } = useLiveRun();
  const [keepsVersion, setKeepsVersion] = useState(false);
  // A plan holds only for now, so each opening of the dialog has its own.
  const [planId] = useState(newRequestId);
  // Steps of a live run start again in place, for which there is no plan.
  const hasPlan = hasEnded(summary);
  const { newerVersion, isPending } = useNewerVersion();
  const latest = hasPlan && newerVersion !== undefined && !keepsVersion;
  const request = {
    runId,
    latest,
    steps: step ? [step] : [],
    allFailed: !step && summary.status === "RUN_STATUS_SUCCEEDED",
  };
  const planned = useCall(
    "RunService/RetryRun",
    { ...request, requestId: planId, dryRun: true },
    { enabled: hasPlan && !isPending, immutable: true, keepPrevious: true },
  );
  const retry = useAction("RunService/RetryRun", {
    onSuccess: ({ warnings = [] }) => {
      toast(warnings.length > 0 ? new Error(warnings.join("\n")) : `Retrying ${step ?? runId}`);
      onClose();
    },
  });
  return (
    <Dialog
      title={`Retry ${step ?? runId}`}
      submitLabel="Retry"
      disabled={isPending || planned.isError}
      action={retry}
      onSubmit={() => retry.run({ ...request, requestId: newRequestId() })}
      onClose={onClose}
    >
      {hasPlan && newerVersion && (
        <label class="row">
          <input type="checkbox" checked={latest} onChange={() => setKeepsVersion(latest)} />
          Use the latest version, v{newerVersion}, instead of v{summary.version}
        </label>
      )}
      {hasPlan ? (
        <Loaded query={planned}>{({ plan = {} }) => <RetryPlan plan={plan} />}</Loaded>
      ) : (
        <p>The step starts again while the rest of the run continues.</p>
      )}
    </Dialog>
  );
}

/** The current version of the run's deployed pipeline, unless the run already uses it. */
function useNewerVersion(): { newerVersion?: number; isPending: boolean } {
  const { pipeline: name, version } = useLiveRun().summary;
  const enabled = useCan("PipelineService/GetPipeline") && Boolean(version);
  const { data, isError } = useCall("PipelineService/GetPipeline", { name }, { enabled });
  const current = data?.pipeline?.version?.number;
  return {
    newerVersion: enabled && current !== version ? current : undefined,
    isPending: enabled && !data && !isError,
  };
}
