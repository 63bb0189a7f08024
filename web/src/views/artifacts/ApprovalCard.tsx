import { Check, Hand, X } from "lucide-preact";
import { useState } from "preact/hooks";
import { useAction } from "@/api/actions";
import { useSession } from "@/api/queries";
import type { ApprovalPrompt, ShownArtifact } from "@/api/schema";
import { Button } from "@/components/Button";
import { ErrorNotice, Notice } from "@/components/Feedback";
import { Field } from "@/components/Form";
import { Card } from "@/components/Page";
import { toast } from "@/components/Toasts";
import { classes } from "@/lib/classes";
import { formatSize } from "@/lib/format";
import { urls, useRoute } from "@/lib/router";
import styles from "./ApprovalCard.module.css";
import { ArtifactPreview } from "./ArtifactPreview";
import { iconOf } from "./icons";

interface Props {
  runId: string;
  path: string;
  prompt?: ApprovalPrompt;
}

/** The question, the shown artifacts, and the buttons. */
export function ApprovalCard({ runId, path, prompt = {} }: Props) {
  const { message, artifacts = [], missing = [], truncated } = prompt;
  const isStepView = useRoute().segments[2] === path;
  const link = !isStepView && (
    <a class="small" href={urls.step(runId, path)}>
      Open step
    </a>
  );
  return (
    <Card title={`${path} needs approval`} icon={Hand} tone="warning" actions={link}>
      <div class={classes(styles.approval, artifacts.length > 0 && styles.beside)}>
        <div class="stack">
          <p class={styles.question}>{message || "Should the run continue?"}</p>
          <Approvers {...prompt} />
          {missing.length > 0 && (
            <Notice tone="warning">
              This approval names <code>{missing.join(", ")}</code>, but no earlier step stored a
              matching file.
            </Notice>
          )}
          {truncated && (
            <Notice>
              More files may match than are shown here.{" "}
              <a href={urls.run(runId, { tab: "artifacts" })}>Browse all artifacts</a>.
            </Notice>
          )}
        </div>
        {artifacts.length > 0 && (
          <div class={styles.files}>
            {artifacts.map((shown) => (
              <ShownFile key={shown.artifact?.path} {...shown} />
            ))}
          </div>
        )}
        <Decision key={`${runId}/${path}`} runId={runId} path={path} />
      </div>
    </Card>
  );
}

/** Who may decide, if not every submitter. Only a cluster enforces this. */
function Approvers({ role, secondPerson }: ApprovalPrompt) {
  const isCluster = useSession().data?.source === "RUN_SOURCE_CLUSTER";
  if (!isCluster || !(role || secondPerson)) return null;
  return (
    <p class="muted small">
      {role && `A decision needs at least the role ${role}. `}
      {secondPerson && "A second person must approve, not whoever started this run."}
    </p>
  );
}

function ShownFile({ selector = {}, artifact = {} }: ShownArtifact) {
  const Icon = iconOf(artifact);
  const href = urls.step(selector.runId, selector.step, { tab: "artifacts", file: artifact.path });
  return (
    <figure class={styles.file}>
      <figcaption>
        <Icon aria-hidden />
        <a class="name truncate" href={href} title={`Open ${artifact.path}`}>
          {artifact.path}
        </a>
        <span>{formatSize(artifact.size ?? 0)}</span>
      </figcaption>
      <ArtifactPreview selector={selector} artifact={artifact} compact />
    </figure>
  );
}

function Decision({ runId, path }: { runId: string; path: string }) {
  const [comment, setComment] = useState("");
  const [isRejecting, setRejecting] = useState(false);
  const action = useAction("RunService/ApproveStep", {
    onSuccess: (_, { reject }) => toast(`${reject ? "Rejected" : "Approved"} ${path}`),
  });
  if (!action.isAllowed) {
    return <p class="muted small">You can view this request, but not approve or reject it.</p>;
  }
  // The card remains until the run has reloaded.
  const isSent = action.isPending || action.data !== undefined;
  const propsFor = (reject: boolean) => ({
    busy: isSent && isRejecting === reject,
    disabled: isSent && isRejecting !== reject,
    onClick: () => {
      setRejecting(reject);
      action.run({ runId, path, reject, comment: comment.trim() });
    },
  });
  return (
    <div class={classes("stack", styles.decision)}>
      <Field label="Comment (optional)">
        {(attributes) => (
          <textarea
            {...attributes}
            rows={2}
            value={comment}
            onInput={(event) => setComment(event.currentTarget.value)}
          />
        )}
      </Field>
      {action.error && <ErrorNotice error={action.error} />}
      <div class="row">
        <Button variant="primary" icon={Check} {...propsFor(false)}>
          Approve
        </Button>
        <Button variant="danger" icon={X} {...propsFor(true)}>
          Reject
        </Button>
      </div>
    </div>
  );
}
