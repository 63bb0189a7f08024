import { RefreshCw } from "lucide-preact";
import { useState } from "preact/hooks";
import { newRequestId } from "@/api/client";
import { useCall, useCan } from "@/api/queries";
import type { CreateBackfillRequest } from "@/api/schema";
import { Button } from "@/components/Button";
import { Dialog } from "@/components/Dialog";
import {
  BackfillPlan,
  canStart,
  DownstreamChoice,
  InputsChoice,
  useCreateBackfill,
} from "./BackfillPlan";

/** Rebuilds the stale partitions of one pipeline, or else of all, after showing the plan. */
export function RebuildButton({ pipeline, small }: { pipeline?: string; small?: boolean }) {
  const [isOpen, setOpen] = useState(false);
  if (!useCan("PipelineService/CreateBackfill")) return null;
  return (
    <>
      <Button small={small} icon={RefreshCw} onClick={() => setOpen(true)}>
        Rebuild stale
      </Button>
      {isOpen && <RebuildDialog pipeline={pipeline} onClose={() => setOpen(false)} />}
    </>
  );
}

function RebuildDialog({ pipeline, onClose }: { pipeline?: string; onClose: () => void }) {
  // Without a pipeline, the stale partitions downstream are included anyway.
  const [downstream, setDownstream] = useState(pipeline !== undefined);
  const [rebuildInputs, setRebuildInputs] = useState(false);
  const request: CreateBackfillRequest = {
    pipeline,
    filter: "BACKFILL_FILTER_STALE",
    downstream,
    rebuildInputs,
  };
  const dryRun = useCall(
    "PipelineService/CreateBackfill",
    { ...request, dryRun: true },
    { keepPrevious: true },
  );
  const create = useCreateBackfill(onClose);
  return (
    <Dialog
      title={`Rebuild the stale partitions of ${pipeline ?? "all pipelines"}`}
      submitLabel="Start rebuild"
      disabled={!canStart(dryRun)}
      action={create}
      onSubmit={() => create.run({ ...request, requestId: newRequestId() })}
      onClose={onClose}
    >
      {pipeline && <DownstreamChoice checked={downstream} onChange={setDownstream} />}
      <InputsChoice dryRun={dryRun} checked={rebuildInputs} onChange={setRebuildInputs} />
      <div role="status">
        <BackfillPlan dryRun={dryRun} />
      </div>
    </Dialog>
  );
}
