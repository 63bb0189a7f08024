// Messages about actions that have no form of their own to show them in.

import { CircleCheck, X } from "lucide-preact";
import { useEffect, useState } from "preact/hooks";
import { Button } from "./Button";
import { ErrorNotice, Message, Notice } from "./Feedback";
import styles from "./Toasts.module.css";

const SUCCESS_MS = 4000;

type Toast = string | Error | { warnings: string[] };

let show: (toast: Toast) => void = () => {};

/** Shows a message for a few seconds, or an error or warnings until they are dismissed. */
export const toast = (message: Toast) => show(message);

export function Toasts() {
  const [current, setCurrent] = useState<Toast>();
  show = setCurrent;
  useEffect(() => {
    if (typeof current !== "string") return;
    const timer = setTimeout(() => setCurrent(undefined), SUCCESS_MS);
    return () => clearTimeout(timer);
  }, [current]);
  return (
    <div class={styles.toasts} aria-live="polite">
      {current && (
        <div class={styles.toast}>
          <Content toast={current} />
          <Button
            variant="quiet"
            small
            icon={X}
            label="Dismiss"
            onClick={() => setCurrent(undefined)}
          />
        </div>
      )}
    </div>
  );
}

function Content({ toast }: { toast: Toast }) {
  if (toast instanceof Error) return <ErrorNotice error={toast} />;
  if (typeof toast !== "string") {
    return (
      <Notice tone="warning">
        <Message text={toast.warnings.join("\n")} />
      </Notice>
    );
  }
  return (
    <p>
      <CircleCheck aria-hidden /> {toast}
    </p>
  );
}
