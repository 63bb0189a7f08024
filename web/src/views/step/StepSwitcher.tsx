import { ChevronLeft, ChevronRight, List } from "lucide-preact";
import { useEffect, useRef, useState } from "preact/hooks";
import { useLiveRun } from "@/api/live-run";
import { useCall } from "@/api/queries";
import type { TimelineRow } from "@/api/schema";
import { Button } from "@/components/Button";
import { StatusIcon } from "@/components/Status";
import { formatCount, formatItemLabel } from "@/lib/format";
import { ancestorsOf, lastSegment } from "@/lib/paths";
import { urls, useRoute } from "@/lib/router";
import styles from "./StepSwitcher.module.css";

const MAX_STEPS = 200;
const MAX_ITEMS = 40;

interface Props {
  path: string;
  /** The rest of the path to open in each item of a map, such as `.fit`. */
  suffix?: string;
}

/** Moves to the neighbours of a step. Those of the only step of an item are in the other items. */
export function StepSwitcher({ path, suffix = "" }: Props) {
  const { runId } = useLiveRun();
  const { tab } = useRoute().query;
  const parent = ancestorsOf(path).at(-1) ?? "";
  const index = /\[(\d+)\]$/.exec(path)?.[1];
  const page = index
    ? { offset: Math.max(0, Number(index) - MAX_ITEMS / 2), pageSize: MAX_ITEMS }
    : { pageSize: MAX_STEPS };
  const request = { runId, path: parent, ...page };
  const { data } = useCall("DiagramService/GetTimeline", request, { follow: runId });
  if (!data) return null;
  const { rows = [], totalSize = 0 } = data;
  if (totalSize <= 1) {
    const rest = parent.endsWith("]") ? path.slice(parent.length) + suffix : "";
    return parent ? <StepSwitcher path={parent} suffix={rest} /> : null;
  }
  const hrefOf = (row: TimelineRow) => urls.step(runId, row.path + suffix, { tab });
  const noun = index ? "item" : "step";
  return <Menu {...{ path, rows, totalSize, noun, hrefOf }} />;
}

interface MenuProps {
  path: string;
  rows: TimelineRow[];
  totalSize: number;
  noun: string;
  hrefOf: (row: TimelineRow) => string;
}

function Menu({ path, rows, totalSize, noun, hrefOf }: MenuProps) {
  const { stepState } = useLiveRun();
  const [isOpen, setOpen] = useState(false);
  const menu = useRef<HTMLElement>(null);
  useEffect(() => {
    if (isOpen) menu.current?.querySelector<HTMLElement>("[aria-current]")?.focus();
  }, [isOpen]);
  const closeOnEscape = ({ key }: KeyboardEvent) => {
    if (key !== "Escape") return;
    menu.current?.querySelector<HTMLElement>("[aria-expanded]")?.focus();
    setOpen(false);
  };
  const closeOnLeave = ({ relatedTarget }: FocusEvent) => {
    if (!(relatedTarget instanceof Node && menu.current?.contains(relatedTarget))) setOpen(false);
  };
  const position = rows.findIndex((row) => row.path === path);
  const [previous, next] = position < 0 ? [] : [rows[position - 1], rows[position + 1]];
  return (
    <nav
      ref={menu}
      class={styles.switcher}
      aria-label={`Other ${noun}s`}
      // Safari does not focus what is clicked, which would count as leaving the menu.
      tabIndex={-1}
      onKeyDown={closeOnEscape}
      onFocusOut={closeOnLeave}
    >
      <Button
        icon={ChevronLeft}
        label={`Previous ${noun}`}
        href={previous && hrefOf(previous)}
        disabled={!previous}
      />
      <Button icon={List} expanded={isOpen} onClick={() => setOpen(!isOpen)}>
        {formatCount(totalSize)} {noun}s
      </Button>
      {isOpen && (
        <div class={styles.list}>
          {rows.map((row) => (
            <a key={row.path} href={hrefOf(row)} aria-current={row.path === path || undefined}>
              <StatusIcon state={stepState(row)} />
              <span class={row.label ? undefined : "truncate"}>{lastSegment(row.path ?? "")}</span>
              {row.label && <span class="truncate muted">{formatItemLabel(row.label)}</span>}
            </a>
          ))}
          {totalSize > rows.length && (
            <p class="muted">{formatCount(totalSize - rows.length)} more are not listed</p>
          )}
        </div>
      )}
      <Button
        icon={ChevronRight}
        label={`Next ${noun}`}
        href={next && hrefOf(next)}
        disabled={!next}
      />
    </nav>
  );
}
