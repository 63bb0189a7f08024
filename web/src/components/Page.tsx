// The building blocks of a view.

import { ChevronRight, type LucideIcon } from "lucide-preact";
import type { ComponentChildren } from "preact";
import { useEffect, useId } from "preact/hooks";
import { classes } from "@/lib/classes";
import type { Tone } from "@/lib/states";
import styles from "./Page.module.css";

export interface Crumb {
  label: string;
  href: string;
}

interface PageProps {
  /** The heading, and the title of the browser's tab. */
  title: string;
  /** The views above this one, outermost first. */
  crumbs?: Crumb[];
  /** Badges and tags beside the heading. */
  badges?: ComponentChildren;
  /** A line of `Meta` items below the heading. */
  meta?: ComponentChildren;
  description?: string;
  actions?: ComponentChildren;
  /** Uses the whole width of the window. */
  wide?: boolean;
  children?: ComponentChildren;
}

export function Page(props: PageProps) {
  const { title, crumbs, badges, meta, description, actions, wide, children } = props;
  useEffect(() => {
    document.title = `${title} · Dagmar`;
  }, [title]);
  return (
    <div class={classes("stack", styles.page, wide && styles.wide)}>
      <div class={styles.header}>
        {crumbs && (
          <nav class={styles.crumbs} aria-label="Breadcrumb">
            {crumbs.map(({ label, href }) => (
              <span key={href}>
                <a href={href}>{label}</a>
                <ChevronRight aria-hidden />
              </span>
            ))}
          </nav>
        )}
        <div class={styles.heading}>
          <h1>{title}</h1>
          {badges}
        </div>
        {actions && <div class={classes("row", styles.actions)}>{actions}</div>}
        {description && <p class={styles.description}>{description}</p>}
        {meta && <div class={styles.metaLine}>{meta}</div>}
      </div>
      {children}
    </div>
  );
}

interface MetaProps {
  icon: LucideIcon;
  /** What the value is, such as "Duration". */
  label: string;
  children: ComponentChildren;
}

export function Meta({ icon: Icon, label, children }: MetaProps) {
  return (
    <span class={styles.meta} title={label}>
      <Icon aria-hidden />
      <span class="visually-hidden">{label}: </span>
      <span>{children}</span>
    </span>
  );
}

interface CardProps {
  title?: ComponentChildren;
  icon?: LucideIcon;
  /** Muted text after the title, such as a count. */
  note?: ComponentChildren;
  actions?: ComponentChildren;
  /** Colours the header and the border. */
  tone?: Tone;
  /** Leaves out the padding, for tables, lists and code. */
  flush?: boolean;
  children?: ComponentChildren;
}

export function Card({ title, icon: Icon, note, actions, tone, flush, children }: CardProps) {
  const id = useId();
  return (
    <section class={styles.card} data-tone={tone} aria-labelledby={title ? id : undefined}>
      {(title || actions) && (
        <div class={styles.cardHeader}>
          {Icon && <Icon aria-hidden />}
          {title && <h2 id={id}>{title}</h2>}
          {note && <span class="muted small">{note}</span>}
          {actions && <div class={classes("row", styles.cardActions)}>{actions}</div>}
        </div>
      )}
      {children && <div class={classes(!flush && styles.cardBody)}>{children}</div>}
    </section>
  );
}

export interface Tab {
  id: string;
  label: string;
  href: string;
  count?: number;
}

/** Links to the parts of a view. */
export function Tabs({ label, tabs, current }: { label: string; tabs: Tab[]; current: string }) {
  return (
    <nav class={styles.tabs} aria-label={label}>
      {tabs.map((tab) => (
        <a key={tab.id} href={tab.href} aria-current={tab.id === current ? "page" : undefined}>
          {tab.label}
          {tab.count ? <span class={styles.count}>{tab.count}</span> : null}
        </a>
      ))}
    </nav>
  );
}

export type Fact = [name: string, value: ComponentChildren];

/** Names and values in two columns. Facts without a value are left out. */
export function Facts({ facts, code }: { facts: Fact[]; code?: boolean }) {
  return (
    <dl class={classes(styles.facts, code && styles.code)}>
      {facts
        .filter(([, value]) => value || value === 0)
        .map(([name, value]) => (
          <div key={name}>
            <dt>{name}</dt>
            <dd>{value}</dd>
          </div>
        ))}
    </dl>
  );
}

interface ScrollAreaProps {
  label: string;
  class?: string;
  children: ComponentChildren;
}

/** A region that scrolls if its content is too large, also with the keyboard. */
export function ScrollArea({ label, class: className, children }: ScrollAreaProps) {
  return (
    // biome-ignore lint/a11y/noNoninteractiveTabindex: the keyboard must be able to scroll it
    // biome-ignore lint/a11y/useSemanticElements: it is not a group of form controls
    <div class={classes(styles.scroll, className)} role="group" aria-label={label} tabIndex={0}>
      {children}
    </div>
  );
}
