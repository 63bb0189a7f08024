import { Ban, History, Pause, Play } from "lucide-preact";
import { useState } from "preact/hooks";
import { useAction } from "@/api/actions";
import type { Backfill, NodeCounts } from "@/api/schema";
import { Button } from "@/components/Button";
import { Dialog } from "@/components/Dialog";
import { EmptyState } from "@/components/Feedback";
import { Card } from "@/components/Page";
import { CountsBar, StatusBadge } from "@/components/Status";
import { Table } from "@/components/Table";
import { Time } from "@/components/Time";
import { toast } from "@/components/Toasts";
import { capitalize } from "@/lib/format";
import { urls } from "@/lib/router";
import { formatCounts, type State } from "@/lib/states";
import styles from "./Backfills.module.css";
import { describeRange, formatRange } from "./ranges";

interface Props {
  backfills?: Backfill[];
  /** The pipeline is paused, which also holds its backfills. */
  isHeld: boolean;
}

const isActive = ({ state }: Backfill) =>
  state === "BACKFILL_STATE_RUNNING" || state === "BACKFILL_STATE_PAUSED";

function stateOfBackfill({ state, failed, blocked }: Backfill, isHeld: boolean): State {
  if (state === "BACKFILL_STATE_CANCELLED") return "cancelled";
  if (state === "BACKFILL_STATE_FINISHED") return failed || blocked ? "failed" : "done";
  return state === "BACKFILL_STATE_PAUSED" || isHeld ? "paused" : "running";
}

function describeScope(backfill: Backfill): string {
  const { filter, steps = [], dimensionKeys = [], pipelines = [], maxRuns } = backfill;
  const parts = [
    filter === "BACKFILL_FILTER_MISSING" && "only missing",
    filter === "BACKFILL_FILTER_FAILED" && "only failed",
    filter === "BACKFILL_FILTER_STALE" && "only stale",
    backfill.version && `built by version ${backfill.version}`,
    backfill.rebuildInputs && "with missing results",
    dimensionKeys.length > 0 && `for ${dimensionKeys.join(", ")}`,
    pipelines.length > 1 && `in ${pipelines.length} pipelines`,
    steps.length > 0 && `from ${steps.join(", ")}`,
    `${maxRuns} at once`,
  ];
  return capitalize(parts.filter(Boolean).join(" · "));
}

export function ActiveBackfills({ backfills = [], isHeld }: Props) {
  const active = backfills.filter(isActive);
  if (active.length === 0) return null;
  return (
    <Card flush>
      <ul class={styles.active} aria-label="Active backfills">
        {active.map((backfill) => (
          <li key={backfill.id}>
            <StatusBadge state={stateOfBackfill(backfill, isHeld)} />
            <strong>Backfill {backfill.id}</strong>
            <PartitionsLink backfill={backfill} />
            <Progress backfill={backfill} />
            <Actions backfill={backfill} />
            {backfill.pauseReason && (
              <p class={styles.reason}>{backfill.pauseReason}. Fix the cause, and resume it.</p>
            )}
          </li>
        ))}
      </ul>
    </Card>
  );
}

export function BackfillsTab({ backfills = [], isHeld }: Props) {
  if (backfills.length === 0) {
    return (
      <Card flush>
        <EmptyState icon={History} title="No backfills yet">
          A backfill runs a range of past partitions, a few at a time. To start one, select dates in
          the grid.
        </EmptyState>
      </Card>
    );
  }
  return (
    <Card flush>
      <Table label="Backfills">
        <thead>
          <tr>
            {["Backfill", "State", "Partitions", "Progress", "Settings", "Started"].map((name) => (
              <th key={name} scope="col">
                {name}
              </th>
            ))}
            <th scope="col">
              <span class="visually-hidden">Actions</span>
            </th>
          </tr>
        </thead>
        <tbody>
          {backfills.map((backfill) => (
            <tr key={backfill.id}>
              <th scope="row">
                <span class="name">{backfill.id}</span>
              </th>
              <td>
                <StatusBadge state={stateOfBackfill(backfill, isHeld)} />
              </td>
              <td>
                <PartitionsLink backfill={backfill} />
              </td>
              <td>
                <Progress backfill={backfill} />
              </td>
              <td class="muted">{describeScope(backfill)}</td>
              <td class="muted">
                <Time time={backfill.createTime} /> by {backfill.author}
              </td>
              <td>{isActive(backfill) && <Actions backfill={backfill} />}</td>
            </tr>
          ))}
        </tbody>
      </Table>
    </Card>
  );
}

/** A longer range would make a grid that is slow to load. */
const MAX_LINKED_PARTITIONS = 100;

function PartitionsLink({ backfill }: { backfill: Backfill }) {
  const { pipeline, first = "", last = "", total = 0 } = backfill;
  if (!first) return <span>Any date</span>;
  const text = describeRange([first, last]);
  if (total > MAX_LINKED_PARTITIONS) return <span>{text}</span>;
  return <a href={urls.pipeline(pipeline, { partitions: formatRange([first, last]) })}>{text}</a>;
}

function Progress({ backfill }: { backfill: Backfill }) {
  const { total = 0, running = 0, succeeded = 0, failed = 0, skipped = 0 } = backfill;
  const { blocked = 0, blockedReason } = backfill;
  const rest = Math.max(0, total - running - succeeded - failed - skipped - blocked);
  const counts: NodeCounts = { succeeded, failed, skipped, active: running };
  counts[isActive(backfill) ? "waiting" : "cancelled"] = rest;
  return (
    <div class={styles.progress}>
      <span aria-hidden>{formatCounts(counts)}</span>
      <CountsBar counts={counts} />
      {blocked > 0 && <span title={blockedReason}>{blocked} blocked by their inputs</span>}
    </div>
  );
}

function Actions({ backfill: { id, state } }: { backfill: Backfill }) {
  const [isConfirming, setConfirming] = useState(false);
  const close = () => setConfirming(false);
  const update = useAction("PipelineService/UpdateBackfill", { onError: toast });
  const cancel = useAction("PipelineService/UpdateBackfill", { onSuccess: close });
  if (!update.isAllowed) return null;
  const isPaused = state === "BACKFILL_STATE_PAUSED";
  const verb = isPaused ? "Resume" : "Pause";
  return (
    <div class={styles.actions}>
      <Button
        small
        icon={isPaused ? Play : Pause}
        label={`${verb} backfill ${id}`}
        busy={update.isPending}
        onClick={() =>
          update.run({ id, state: isPaused ? "BACKFILL_STATE_RUNNING" : "BACKFILL_STATE_PAUSED" })
        }
      >
        {verb}
      </Button>
      <Button
        small
        variant="danger"
        icon={Ban}
        label={`Cancel backfill ${id}`}
        onClick={() => setConfirming(true)}
      >
        Cancel
      </Button>
      {isConfirming && (
        <Dialog
          title={`Cancel backfill ${id}?`}
          submitLabel="Cancel backfill"
          cancelLabel="Keep it"
          danger
          action={cancel}
          onSubmit={() => cancel.run({ id, state: "BACKFILL_STATE_CANCELLED" })}
          onClose={close}
        >
          <p>Its runs in progress are cancelled, and it starts no more. It cannot be resumed.</p>
        </Dialog>
      )}
    </div>
  );
}
