import { ArrowDown, ArrowUp, ChevronLeft, ChevronRight } from "lucide-preact";
import type { ComponentChildren } from "preact";
import { useEffect, useRef } from "preact/hooks";
import { classes } from "@/lib/classes";
import { formatCount } from "@/lib/format";
import { useRoute, withQuery } from "@/lib/router";
import { Button } from "./Button";
import { ScrollArea } from "./Page";
import styles from "./Table.module.css";

interface TableProps {
  label: string;
  /** On a phone, hides the header and makes each row a grid, whose columns the caller defines. */
  stacked?: boolean;
  children: ComponentChildren;
}

/** A table for a flush `Card`. Cells with `data-numeric` are aligned to the right. */
export function Table({ label, stacked, children }: TableProps) {
  return (
    <ScrollArea label={label}>
      <table class={classes(styles.table, stacked && styles.stacked)}>{children}</table>
    </ScrollArea>
  );
}

interface SortHeaderProps {
  /** Undefined unless the table is sorted by this column. */
  order?: "ascending" | "descending";
  numeric?: boolean;
  onSort: () => void;
  children: ComponentChildren;
}

export function SortHeader({ order, numeric, onSort, children }: SortHeaderProps) {
  const Arrow = order === "descending" ? ArrowDown : ArrowUp;
  return (
    <th scope="col" aria-sort={order} data-numeric={numeric || undefined}>
      <button type="button" class={styles.sort} onClick={onSort}>
        {children}
        <Arrow aria-hidden />
      </button>
    </th>
  );
}

/** The strip below a table or a list, for paging or a remark. */
export const TableFooter = ({ children }: { children: ComponentChildren }) => (
  <div class={styles.footer}>{children}</div>
);

interface PagerProps {
  offset: number;
  pageSize: number;
  total: number;
  onChange: (offset: number) => void;
}

export function Pager({ offset, pageSize, total, onChange }: PagerProps) {
  if (offset === 0 && total <= pageSize) return null;
  const end = Math.min(offset + pageSize, total);
  return (
    <TableFooter>
      <span>
        {formatCount(Math.min(offset + 1, end))}–{formatCount(end)} of {formatCount(total)}
      </span>
      <span class="row">
        <Button
          small
          icon={ChevronLeft}
          label="Previous page"
          disabled={offset === 0}
          onClick={() => onChange(Math.max(0, offset - pageSize))}
        />
        <Button
          small
          icon={ChevronRight}
          label="Next page"
          disabled={end >= total}
          onClick={() => onChange(end)}
        />
      </span>
    </TableFooter>
  );
}

interface TokenPagerProps {
  /** The token of the next page; empty on the last one. */
  next?: string;
  firstLabel: string;
  nextLabel: string;
  children?: ComponentChildren;
}

/** Links to the pages of a list whose page token is in the query parameter `page`. */
export function TokenPager({ next, firstLabel, nextLabel, children }: TokenPagerProps) {
  const { page } = useRoute().query;
  const links = useRef<HTMLElement>(null);
  const shownPage = useRef(page);
  useEffect(() => {
    if (shownPage.current === page) return;
    shownPage.current = page;
    // The links are at the end of a page, and the next one is read from its start.
    const top = links.current?.closest("section")?.getBoundingClientRect().top ?? 0;
    if (top < 0) scrollTo(0, 0);
  }, [page]);
  if (!page && !next) return null;
  return (
    <TableFooter>
      <span>{children}</span>
      <span ref={links} class="row">
        <Button small href={withQuery({ page: undefined })} disabled={!page}>
          {firstLabel}
        </Button>
        <Button small href={withQuery({ page: next })} disabled={!next}>
          {nextLabel}
          <ChevronRight aria-hidden />
        </Button>
      </span>
    </TableFooter>
  );
}
