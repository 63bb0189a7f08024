import type { Artifact } from "@/api/schema";
import { TableFooter } from "@/components/Table";
import { capitalize, plural } from "@/lib/format";
import styles from "./DataTable.module.css";
import { type Column, describeExtent, type TableHead } from "./table";
import { Viewport } from "./Viewport";

/** Longer text may not fit its cell. */
const TOOLTIP_LENGTH = 30;

export function DataTable({ artifact, table }: { artifact: Artifact; table: TableHead }) {
  const { columns, shownRowCount } = table;
  const unreadCount = columns.filter(({ cells, error }) => !cells && !error).length;
  const [failed, ...alsoFailed] = columns.filter(({ error }) => error);
  return (
    <>
      <Viewport artifact={artifact}>
        <table class={styles.table}>
          <thead>
            <tr>
              <th scope="col">
                <span class="visually-hidden">Row</span>
              </th>
              {columns.map(({ name, type, isNumeric }, index) => (
                <th key={index} scope="col" title={name} data-numeric={isNumeric || undefined}>
                  {name.trim() || <span class="visually-hidden">Column {index + 1}</span>}{" "}
                  {type && <small>{type}</small>}
                </th>
              ))}
            </tr>
          </thead>
          <tbody>
            {Array.from({ length: shownRowCount }, (_, row) => (
              <tr key={row}>
                <th scope="row" data-numeric>
                  {row + 1}
                </th>
                {columns.map((column) => renderCell(column, row))}
              </tr>
            ))}
          </tbody>
        </table>
      </Viewport>
      <TableFooter>
        <span>{capitalize(describeExtent(table))}</span>
        {unreadCount > 0 && (
          <span>The values of {plural(unreadCount, "column")} are too large to preview.</span>
        )}
        {failed && (
          <span>
            Cannot read the column <code>{failed.name}</code>: {failed.error}.
            {alsoFailed.length > 0 && ` Cannot read ${plural(alsoFailed.length, "other column")}.`}
          </span>
        )}
      </TableFooter>
    </>
  );
}

function renderCell({ cells, isNumeric }: Column, row: number) {
  const text = cells?.[row];
  const title = text && text.length > TOOLTIP_LENGTH ? text : undefined;
  return (
    <td title={title} data-numeric={isNumeric || undefined}>
      {text ?? <span class="muted">{text === null ? "null" : "…"}</span>}
    </td>
  );
}
