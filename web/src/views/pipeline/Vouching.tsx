// What a rolled-back version has built is stale, unless somebody vouches for it.

import { BadgeCheck } from "lucide-preact";
import { useState } from "preact/hooks";
import { useAction } from "@/api/actions";
import type { RolledBackBuilds } from "@/api/schema";
import { Button } from "@/components/Button";
import { Dialog } from "@/components/Dialog";
import { toast } from "@/components/Toasts";
import { plural } from "@/lib/format";
import { Checkbox } from "./Checkbox";

export function VouchChoice(props: { checked: boolean; onChange: (checked: boolean) => void }) {
  return (
    <>
      <p>
        The builds of each version that is rolled back become stale, and so does whatever was built
        from them.
      </p>
      <Checkbox {...props}>These builds are good: keep them done</Checkbox>
    </>
  );
}

/** Reports a rollback, with the builds that it has made stale. */
export function reportRollback(headline: string, builds: RolledBackBuilds[] = []) {
  const stale = builds.flatMap(({ pipeline, version, succeeded = 0, running = 0, vouchedBy }) => {
    if (vouchedBy || succeeded + running === 0) return [];
    const count = plural(succeeded + running, "build");
    return `Stale: ${count} of ${pipeline}, version ${version}${running ? ` (${running} running)` : ""}.`;
  });
  toast(stale.length > 0 ? { warnings: [`${headline}.`, ...stale] } : headline);
}

export function VouchButton({ name, version }: { name: string; version: number }) {
  const [isOpen, setOpen] = useState(false);
  const close = () => setOpen(false);
  const vouch = useAction("PipelineService/VouchForBuilds", { onSuccess: close });
  if (!vouch.isAllowed) return null;
  return (
    <>
      <Button small icon={BadgeCheck} onClick={() => setOpen(true)}>
        Vouch for its builds
      </Button>
      {isOpen && (
        <Dialog
          title={`Vouch for the builds of version ${version}?`}
          submitLabel="Vouch"
          action={vouch}
          onSubmit={() => vouch.run({ name, version })}
          onClose={close}
        >
          <p>They are no longer stale because of the rollback. The version stays rolled back.</p>
        </Dialog>
      )}
    </>
  );
}
