// What a rolled-back version has built is stale, unless somebody adopts it.

import { BadgeCheck } from "lucide-preact";
import { useState } from "preact/hooks";
import { useAction } from "@/api/actions";
import type { RolledBackVersion } from "@/api/schema";
import { Button } from "@/components/Button";
import { Dialog } from "@/components/Dialog";
import { toast } from "@/components/Toasts";

export const RollbackEffect = () => (
  <p>
    What each rolled-back version has built becomes stale, and so does whatever was built from that.
    If the data is good, an operator can adopt it afterwards.
  </p>
);

/** Reports a rollback, with the versions whose data it has made stale. */
export function reportRollback(headline: string, versions: RolledBackVersion[] = []) {
  const stale = versions.map(
    ({ pipeline, version }) => `Stale: what version ${version} of ${pipeline} has built.`,
  );
  toast(stale.length > 0 ? { warnings: [`${headline}.`, ...stale] } : headline);
}

export function AdoptButton({ name, version }: { name: string; version: number }) {
  const [isOpen, setOpen] = useState(false);
  const close = () => setOpen(false);
  const adopt = useAction("PipelineService/Adopt", { onSuccess: close });
  if (!adopt.isAllowed) return null;
  return (
    <>
      <Button small icon={BadgeCheck} onClick={() => setOpen(true)}>
        Adopt its data
      </Button>
      {isOpen && (
        <Dialog
          title={`Adopt what version ${version} has built?`}
          submitLabel="Adopt"
          action={adopt}
          onSubmit={() => adopt.run({ pipeline: name, version })}
          onClose={close}
        >
          <p>
            Its data is then no longer stale because of the rollback. The version stays rolled back.
          </p>
        </Dialog>
      )}
    </>
  );
}
