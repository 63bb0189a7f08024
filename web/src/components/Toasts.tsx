// Messages about actions that have no form of their own to show them in.

import { CircleCheck, X } from "lucide-preact";
import { useEffect, useState } from "preact/hooks";
import { Button } from "./Button";
import { ErrorNotice } from "./Feedback";
import styles from "./Toasts.module.css";

const SUCCESS_MS = 4000;

let show: (toast: string | Error) => void = () => {};

/** Shows a message for a few seconds, or an error until it is dismissed. */
export const toast = (message: string | Error) => show(message);

export function Toasts() {
  const [current, setCurrent] = useState<string | Error>();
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
          {typeof current === "string" ? (
            <p>
              <CircleCheck aria-hidden /> {current}
            </p>
          ) : (
            <ErrorNotice error={current} />
          )}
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
