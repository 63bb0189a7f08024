import { Play } from "lucide-preact";
import { useState } from "preact/hooks";
import { useCan } from "@/api/queries";
import { Button } from "@/components/Button";
import { StartRunDialog } from "./StartRunDialog";

/** The Run button of a deployed pipeline, with its form. `small` is for a row of a list. */
export function StartRunButton({ name, small }: { name: string; small?: boolean }) {
  const [isOpen, setOpen] = useState(false);
  if (!useCan("PipelineService/StartPipeline")) return null;
  return (
    <>
      <Button
        variant={small ? "default" : "primary"}
        small={small}
        icon={Play}
        label={`Run ${name}`}
        onClick={() => setOpen(true)}
      >
        Run
      </Button>
      {isOpen && <StartRunDialog name={name} onClose={() => setOpen(false)} />}
    </>
  );
}
