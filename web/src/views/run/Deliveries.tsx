import { Send } from "lucide-preact";
import { useAction } from "@/api/actions";
import { useLiveRun } from "@/api/live-run";
import { useCall, useCan } from "@/api/queries";
import { Button } from "@/components/Button";
import { Message, Notice } from "@/components/Feedback";
import { toast } from "@/components/Toasts";
import { hasEnded } from "@/lib/states";

/** The stores, catalogs and trackers that the run on display has not reached. */
export function Deliveries() {
  const { runId, summary } = useLiveRun();
  const method = "RunService/ListDeliveries";
  const enabled = useCan(method) && hasEnded(summary);
  const { deliveries = [], unlisted } =
    useCall(method, { runId }, { enabled, poll: true }).data ?? {};
  const deliver = useAction("RunService/DeliverRuns", { onError: toast });
  if (!enabled || (deliveries.length === 0 && !unlisted)) return null;

  const hasFailed = Boolean(unlisted) || deliveries.some(({ error }) => error);
  return (
    <Notice tone={hasFailed ? "warning" : "info"}>
      {deliveries.map(({ destination, generation, givenUp, error }) => (
        <p key={`${destination} ${generation}`}>
          Delivery to the {destination} {givenUp ? "was given up" : "is pending"}
          <Message text={error ? `: ${error}` : "."} />
        </p>
      ))}
      {unlisted && <p>A delivery of this run may have been given up until fewer are waiting.</p>}
      {hasFailed && deliver.isAllowed && (
        <Button small icon={Send} busy={deliver.isPending} onClick={() => deliver.run({ runId })}>
          Deliver again
        </Button>
      )}
    </Notice>
  );
}
