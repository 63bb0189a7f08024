// Empty, loading and error states.

import { CircleAlert, Info, type LucideIcon, TriangleAlert } from "lucide-preact";
import type { ComponentChildren } from "preact";
import { ApiError } from "@/api/client";
import type { Loadable } from "@/api/queries";
import { capitalize } from "@/lib/format";
import styles from "./Feedback.module.css";

interface EmptyStateProps {
  icon: LucideIcon;
  title: string;
  /** What to do next. */
  children?: ComponentChildren;
}

export function EmptyState({ icon: Icon, title, children }: EmptyStateProps) {
  return (
    <div class={styles.empty}>
      <span>
        <Icon aria-hidden />
      </span>
      <strong>{title}</strong>
      {children && <p>{children}</p>}
    </div>
  );
}

/** A placeholder, which appears only if loading takes noticeably long. */
export function Loading() {
  return (
    <div class={styles.loading} role="status" aria-label="Loading">
      <span />
      <span />
      <span />
    </div>
  );
}

const NOTICE_ICONS = { info: Info, warning: TriangleAlert, danger: CircleAlert };

interface NoticeProps {
  tone?: keyof typeof NOTICE_ICONS;
  children: ComponentChildren;
}

export function Notice({ tone = "info", children }: NoticeProps) {
  const Icon = NOTICE_ICONS[tone];
  return (
    <div class={styles.notice} data-tone={tone} role={tone === "danger" ? "alert" : undefined}>
      <Icon aria-hidden />
      <div>{children}</div>
    </div>
  );
}

/** Text of the service, in which backticks mark code. */
export const Message = ({ text }: { text: string }) => (
  <>
    {text
      .split(/`([^`]+)`/)
      .map((part, index) => (index % 2 ? <code key={part}>{part}</code> : part))}
  </>
);

export function ErrorNotice({ error }: { error: Error }) {
  const { code = "", details = [], help = [] } = error instanceof ApiError ? error : {};
  return (
    <Notice tone="danger">
      <p>
        <strong>
          <Message text={capitalize(error.message)} />
        </strong>{" "}
        <code class="muted">{code}</code>
      </p>
      {[...details, ...help].map((line) => (
        <p key={line}>
          <Message text={line} />
        </p>
      ))}
    </Notice>
  );
}

interface LoadedProps<T> {
  query: Loadable<T>;
  children: (data: T) => ComponentChildren;
}

/** Renders the data of a query, or else its loading or error state. */
export function Loaded<T>({ query: { data, error }, children }: LoadedProps<T>) {
  if (error) {
    return (
      <div class={styles.error}>
        <ErrorNotice error={error} />
      </div>
    );
  }
  return data === undefined ? <Loading /> : <>{children(data)}</>;
}
