import { Check, Copy, LoaderCircle, type LucideIcon } from "lucide-preact";
import type { ComponentChildren } from "preact";
import { useEffect, useState } from "preact/hooks";
import { classes } from "@/lib/classes";
import styles from "./Button.module.css";

interface Props {
  variant?: "default" | "primary" | "danger" | "quiet";
  small?: boolean;
  icon?: LucideIcon;
  /** The accessible name and the tooltip. Required without children. */
  label?: string;
  /** Makes the button a link. */
  href?: string;
  type?: "button" | "submit";
  disabled?: boolean;
  /** Shows a spinner, and ignores clicks. */
  busy?: boolean;
  pressed?: boolean;
  /** Whether the content that the button shows and hides is visible. */
  expanded?: boolean;
  onClick?: () => void;
  children?: ComponentChildren;
}

export function Button(props: Props) {
  const { variant = "default", small, label, href, disabled, busy, pressed, children } = props;
  const Icon = busy ? LoaderCircle : props.icon;
  const attributes = {
    class: classes(styles.button, styles[variant], small && styles.small, !children && styles.icon),
    title: label,
    "aria-label": label,
  };
  const content = (
    <>
      {Icon && <Icon class={classes(busy && styles.spinner)} aria-hidden />}
      {children}
    </>
  );
  if (href && !disabled) {
    return (
      <a href={href} {...attributes}>
        {content}
      </a>
    );
  }
  return (
    <button
      type={busy ? "button" : (props.type ?? "button")}
      disabled={disabled}
      aria-busy={busy}
      aria-pressed={pressed}
      aria-expanded={props.expanded}
      onClick={busy ? undefined : props.onClick}
      {...attributes}
    >
      {content}
    </button>
  );
}

const COPIED_MS = 1500;

export function CopyButton({ text, label }: { text: string; label: string }) {
  const [isCopied, setCopied] = useState(false);
  useEffect(() => {
    if (!isCopied) return;
    const timer = setTimeout(() => setCopied(false), COPIED_MS);
    return () => clearTimeout(timer);
  }, [isCopied]);
  // Browsers offer the clipboard only on HTTPS and on loopback.
  if (!navigator.clipboard) return null;
  const copy = () => navigator.clipboard.writeText(text).then(() => setCopied(true));
  return (
    <Button variant="quiet" small icon={isCopied ? Check : Copy} label={label} onClick={copy} />
  );
}
