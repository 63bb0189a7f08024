import { ChevronDown, ChevronUp, Info } from "lucide-preact";
import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";
import { useLiveRun } from "@/api/live-run";
import type { Explanation } from "@/api/schema";
import { Button } from "@/components/Button";
import { ErrorNotice, Message, Notice } from "@/components/Feedback";
import { capitalize, formatDateTime } from "@/lib/format";
import { urls } from "@/lib/router";
import { ApprovalCard } from "@/views/artifacts/ApprovalCard";
import styles from "./Explanations.module.css";
import { useExplanations } from "./use-explanations";

interface Props {
  path: string;
  /** Only links to the approvals, to leave room for other content. */
  compact?: boolean;
}

/** Why the run on display (path "") or a step is in its state, with a card for each approval. */
export function Explanations({ path, compact }: Props) {
  const { runId } = useLiveRun();
  const { approvals, reasons, error } = useExplanations(path);
  if (error) return <ErrorNotice error={error} />;
  return (
    <>
      {approvals.map(({ path: step = path, approval }) =>
        compact ? (
          <Notice key={step} tone="warning">
            <a href={urls.step(runId, step)}>{step}</a> is waiting for approval.
          </Notice>
        ) : (
          <ApprovalCard key={step} runId={runId} path={step} prompt={approval} />
        ),
      )}
      <Reasons reasons={reasons} path={path} />
    </>
  );
}

/** Starts with one reason, so that the page stays still while steps come and go. */
function Reasons({ reasons, path }: { reasons: Explanation[]; path: string }) {
  const [isExpanded, setExpanded] = useState(false);
  // Obstacles, such as a full pool, come with details.
  const main = reasons.find((item, index) => item.details || (index === 0 && !item.path));
  const [first, ...others] = main ? [main, ...reasons.filter((item) => item !== main)] : reasons;
  if (!first) return null;
  return (
    <section class={styles.reasons} aria-label="Status">
      <Reason reason={first} within={path}>
        {others.length > 0 && (
          <Button
            variant="quiet"
            small
            icon={isExpanded ? ChevronUp : ChevronDown}
            onClick={() => setExpanded(!isExpanded)}
          >
            {isExpanded ? "Fewer" : `${others.length} more`}
          </Button>
        )}
      </Reason>
      {isExpanded &&
        others.map((item) => (
          <Reason key={`${item.path} ${item.message}`} reason={item} within={path} />
        ))}
    </section>
  );
}

interface ReasonProps {
  reason: Explanation;
  /** The path that the view already names. */
  within: string;
  children?: ComponentChildren;
}

function Reason({ reason: { path, message = "", details = [] }, within, children }: ReasonProps) {
  const { runId } = useLiveRun();
  const isLinked = path && path !== within;
  const text = message.replace(/\d{4}-\d\d-\d\dT[\d:.]+Z/g, (time) =>
    Number.isNaN(Date.parse(time)) ? time : formatDateTime(Date.parse(time)),
  );
  return (
    <div class={styles.reason}>
      <Info aria-hidden />
      <div>
        {isLinked && (
          <>
            <a href={urls.step(runId, path)}>{path}</a>:{" "}
          </>
        )}
        <Message text={isLinked ? text : capitalize(text)} />
        {details.map((detail) => (
          <div key={detail} class="muted">
            <Message text={detail} />
          </div>
        ))}
      </div>
      {children}
    </div>
  );
}
