// Tables with a column for each of the two runs.

import type { ComponentChildren } from "preact";
import { Table } from "@/components/Table";
import { classes } from "@/lib/classes";
import styles from "./PairTable.module.css";
import { type Runs, SIDES, type Side } from "./sides";
import { formatValues, type Values } from "./values";

/** Has the colour of the run's curves. */
export const SideMark = ({ side }: { side: Side }) => (
  <span class={classes(styles.mark, side === 1 && styles.right)} aria-hidden>
    {"AB"[side]}
  </span>
);

export const RunLabel = ({ runs, side }: { runs: Runs; side: Side }) => (
  <span class={styles.run} title={runs[side].runId}>
    <SideMark side={side} />
    <span class="truncate">{runs[side].runId}</span>
  </span>
);

interface PairTableProps {
  label: string;
  /** The heading of the first column. */
  subject: string;
  runs: Runs;
  children: ComponentChildren;
}

export function PairTable({ label, subject, runs, children }: PairTableProps) {
  return (
    <div class={styles.pairs}>
      <Table label={label}>
        <thead>
          <tr>
            <th scope="col">{subject}</th>
            {SIDES.map((side) => (
              <th key={side} scope="col">
                <RunLabel runs={runs} side={side} />
              </th>
            ))}
          </tr>
        </thead>
        {children}
      </Table>
    </div>
  );
}

/** The first row of a `tbody`. Its children are the cells of the two runs. */
export const GroupRow = ({ title, children }: { title: string; children?: ComponentChildren }) => (
  <tr class={styles.group}>
    <th scope="rowgroup" colSpan={children ? 1 : 3}>
      <span class="name">{title}</span>
    </th>
    {children}
  </tr>
);

export const Value = ({ text, exact }: { text?: string; exact?: string }) =>
  text === undefined ? (
    <span class="muted">none</span>
  ) : (
    <code class={styles.value} title={exact}>
      {text}
    </code>
  );

export function ValueCells({
  values,
  texts = formatValues(values),
}: {
  values: Values;
  texts?: Values;
}) {
  if (values.every((value) => value === undefined)) {
    return (
      <td class="muted" colSpan={2}>
        Changed; the values are not shown
      </td>
    );
  }
  return (
    <>
      {SIDES.map((side) => (
        <td key={side}>
          <Value text={texts[side]} exact={values[side]} />
        </td>
      ))}
    </>
  );
}
