import { useAction } from "@/api/actions";
import type { PipelineSummary } from "@/api/schema";
import { Switch } from "@/components/Form";
import { toast } from "@/components/Toasts";

/** On while the triggers of a deployed pipeline are active, and off while it is paused. */
export function PauseSwitch({ pipeline: { name, pausedBy } }: { pipeline: PipelineSummary }) {
  const pause = useAction("PipelineService/PausePipeline", {
    onSuccess: (_, { paused }) => toast(`${paused ? "Paused" : "Resumed"} ${name}`),
    onError: toast,
  });
  return (
    <Switch
      label={`${name} is active`}
      checked={!pausedBy}
      disabled={!pause.isAllowed}
      onChange={(isActive) => pause.run({ name, paused: !isActive })}
    />
  );
}
