import type { RunPlan } from "@/api/schema";
import { Message } from "@/components/Feedback";
import { ScrollArea } from "@/components/Page";
import { formatCount, plural } from "@/lib/format";
import styles from "./RetryPlan.module.css";

const MAX_STEPS = 100;

/** Which steps a retry runs, and why. */
export function RetryPlan({ plan }: { plan: RunPlan }) {
  const { reusedCount = 0, changedFiles = [], omittedFileCount = 0 } = plan;
  const steps = (plan.steps ?? []).filter(
    ({ action }) => action === "STEP_ACTION_RUN" || action === "STEP_ACTION_UNKNOWN",
  );
  return (
    <>
      <p>
        <strong>{plural(steps.length, "step")} will run.</strong>{" "}
        {reusedCount > 0 && `${plural(reusedCount, "result is", "results are")} kept.`}
      </p>
      {steps.length > 0 && (
        <ScrollArea label="Steps that will run" class={styles.steps}>
          <ul>
            {steps.slice(0, MAX_STEPS).map(({ path, rerunCount = 0, reasons = [] }) => (
              <li key={path}>
                <span>
                  <span class="name">{path}</span>
                  {rerunCount > 1 && ` × ${formatCount(rerunCount)}`}
                </span>
                <span class="muted">
                  <Message text={reasons.join("; ")} />
                </span>
              </li>
            ))}
            {steps.length > MAX_STEPS && (
              <li class="muted">and {formatCount(steps.length - MAX_STEPS)} more</li>
            )}
          </ul>
        </ScrollArea>
      )}
      {changedFiles.length > 0 && (
        <p class="muted small">
          Changed since the run: {changedFiles.map(({ subject }) => subject).join(", ")}
          {omittedFileCount > 0 && ` and ${formatCount(omittedFileCount)} more`}.
        </p>
      )}
    </>
  );
}
