import { ArrowDown, ArrowUp, ChevronLeft, ChevronRight } from "lucide-preact";
import type { ComponentChildren } from "preact";
import { formatCount } from "@/lib/format";
import { Button } from "./Button";
import { ScrollArea } from "./Page";
import styles from "./Table.module.css";

/** A table for a flush `Card`. Cells with `data-numeric` are aligned to the right. */
export function Table({ label, children }: { label: string; children: ComponentChildren }) {
  return (
    <ScrollArea label={label}>
      <table class={styles.table}>{children}</table>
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
