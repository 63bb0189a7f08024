import { Bookmark } from "lucide-preact";
import { useId, useState } from "preact/hooks";
import { useAction } from "@/api/actions";
import { useLiveRun } from "@/api/live-run";
import { useCall, useCan } from "@/api/queries";
import { Button } from "@/components/Button";
import { Dialog } from "@/components/Dialog";
import { Notice } from "@/components/Feedback";
import { TextField } from "@/components/Form";
import { toast } from "@/components/Toasts";
import { formatTarget } from "@/lib/aliases";
import { hasEnded } from "@/lib/states";
import { Cause, useResultStatus } from "./ResultStatus";

/** Points an alias at the result of the run on display, or of one step, which must have succeeded. */
export function PromoteButton({ step }: { step?: string }) {
  const { summary } = useLiveRun();
  const { problem } = useResultStatus();
  const [isOpen, setOpen] = useState(false);
  const isInvalidated = problem && !problem.stale;
  if (!useCan("RunService/SetAlias") || !hasEnded(summary) || isInvalidated) return null;
  return (
    <>
      <Button icon={Bookmark} onClick={() => setOpen(true)}>
        Promote
      </Button>
      {isOpen && <PromoteDialog step={step} onClose={() => setOpen(false)} />}
    </>
  );
}

function PromoteDialog({ step, onClose }: { step?: string; onClose: () => void }) {
  const { runId } = useLiveRun();
  const { problem } = useResultStatus();
  const [name, setName] = useState("");
  const [output, setOutput] = useState("");
  const [comment, setComment] = useState("");
  const listId = useId();
  const listed = useCall("RunService/ListAliases", {});
  const aliases = listed.data?.aliases ?? [];
  const previous = aliases.find((alias) => alias.name === name);
  const target = formatTarget({ runId, step, output });
  const promote = useAction("RunService/SetAlias", {
    onSuccess: () => {
      toast(`${name} points to ${target}`);
      onClose();
    },
  });
  return (
    <Dialog
      title={`Promote ${formatTarget({ runId, step })}`}
      submitLabel={previous ? "Move alias" : "Create alias"}
      disabled={listed.isPending}
      action={promote}
      onSubmit={() => promote.run({ name, runId, step, output, comment })}
      onClose={onClose}
    >
      <TextField
        label="Alias"
        hint="Such as churn@prod."
        required
        list={listId}
        value={name}
        onChange={setName}
      />
      <datalist id={listId}>
        {aliases.map((alias) => (
          <option key={alias.name} value={alias.name} />
        ))}
      </datalist>
      <TextField
        label="Output"
        hint="Optional. It selects one of several values or files."
        value={output}
        onChange={setOutput}
      />
      <TextField
        label="Comment"
        hint="Optional. It is kept in the history of the alias."
        value={comment}
        onChange={setComment}
      />
      {problem && (
        <Notice tone="warning">
          <Cause {...problem} />
          <p>The alias will be stale too.</p>
        </Notice>
      )}
      <div role="status">
        {previous && (
          <Notice>
            {name} moves from <span class="name">{formatTarget(previous)}</span> to{" "}
            <span class="name">{target}</span>. Runs that have started keep what they read.
          </Notice>
        )}
      </div>
    </Dialog>
  );
}
