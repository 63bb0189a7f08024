import { X } from "lucide-preact";
import type { ComponentChildren } from "preact";
import { useId, useLayoutEffect, useRef } from "preact/hooks";
import { classes } from "@/lib/classes";
import { Button } from "./Button";
import styles from "./Dialog.module.css";
import { ErrorNotice } from "./Feedback";

interface ModalProps {
  label: string;
  class?: string;
  onClose: () => void;
  children: ComponentChildren;
}

/** A modal dialog without any content of its own. It is open as long as it is rendered. */
export function Modal({ label, class: className, onClose, children }: ModalProps) {
  const ref = useRef<HTMLDialogElement>(null);
  useLayoutEffect(() => {
    const dialog = ref.current;
    dialog?.showModal();
    dialog?.querySelector<HTMLElement>("input, select, textarea, [type=submit]")?.focus();
    // Returns the focus to the control that opened it.
    return () => dialog?.close();
  }, []);
  return (
    <dialog
      ref={ref}
      class={classes(styles.dialog, className)}
      aria-label={label}
      onClose={onClose}
    >
      {children}
    </dialog>
  );
}

interface DialogProps {
  title: string;
  /** The label of the button that submits the form. */
  submitLabel: string;
  cancelLabel?: string;
  danger?: boolean;
  /** Disables the submit button. */
  disabled?: boolean;
  /** The state of the call that the form makes, from `useAction`. */
  action: { isPending: boolean; error: Error | null };
  onSubmit: () => void;
  onClose: () => void;
  children?: ComponentChildren;
}

/** A form in a modal dialog. */
export function Dialog(props: DialogProps) {
  const { title, submitLabel, cancelLabel = "Cancel", danger, disabled, action, onClose } = props;
  const id = useId();
  const form = useRef<HTMLFormElement>(null);
  // The error is at the end of a form that may be long.
  useLayoutEffect(() => {
    if (action.error) form.current?.scrollIntoView({ block: "end" });
  }, [action.error]);
  const submit = (event: Event) => {
    event.preventDefault();
    if (!action.isPending) props.onSubmit();
  };
  return (
    <Modal label={title} onClose={onClose}>
      <form ref={form} onSubmit={submit} aria-labelledby={id}>
        <div class={styles.header}>
          <h2 id={id}>{title}</h2>
          <Button variant="quiet" small icon={X} label="Close" onClick={onClose} />
        </div>
        <div class={classes("stack", styles.body)}>
          {props.children}
          {action.error && <ErrorNotice error={action.error} />}
        </div>
        <div class={styles.footer}>
          <Button onClick={onClose}>{cancelLabel}</Button>
          <Button
            type="submit"
            variant={danger ? "danger" : "primary"}
            disabled={disabled}
            busy={action.isPending}
          >
            {submitLabel}
          </Button>
        </div>
      </form>
    </Modal>
  );
}
