import { useLiveRun } from "@/api/live-run";
import type { Item, ListItemsResponse } from "@/api/schema";
import { StatusIcon } from "@/components/Status";
import { SortHeader, Table } from "@/components/Table";
import { classes } from "@/lib/classes";
import {
  formatDuration,
  formatItemLabel,
  formatJson,
  parseDuration,
  parseMetric,
} from "@/lib/format";
import { lastSegment } from "@/lib/paths";
import { urls } from "@/lib/router";
import styles from "./Items.module.css";
import { type Sort, type ValueColumn, valueColumns } from "./item-columns";

interface Props {
  path: string;
  /** What one row is: "Item" or "Call". */
  heading: string;
  page: ListItemsResponse;
  sort: Sort;
  onSort: (column: string) => void;
}

export function ItemTable({ path, heading, page, sort, onSort }: Props) {
  const columns = valueColumns(page);
  const direction = sort.descending ? "descending" : "ascending";
  const header = (id: string, name: string, isNumeric = false) => (
    <SortHeader
      key={id}
      order={id === sort.column ? direction : undefined}
      numeric={isNumeric}
      onSort={() => onSort(id)}
    >
      {name}
    </SortHeader>
  );
  return (
    <Table label={`${heading}s of ${path}`}>
      <thead>
        <tr>
          {header("state", "State")}
          {header("index", heading)}
          {columns.map(({ id, name, isNumeric }) => header(id, name, isNumeric))}
          {header("duration", "Duration", true)}
        </tr>
      </thead>
      <tbody class={styles.rows}>
        {page.items?.map((item) => (
          <ItemRow
            key={item.path}
            item={item}
            composite={path}
            columns={columns}
            // The arguments say the same more clearly.
            label={page.argumentNames?.length ? undefined : item.label}
          />
        ))}
      </tbody>
    </Table>
  );
}

interface ItemRowProps {
  item: Item;
  composite: string;
  columns: ValueColumn[];
  label?: string;
}

function ItemRow({ item, composite, columns, label }: ItemRowProps) {
  const { runId, stepState } = useLiveRun();
  const state = stepState(item);
  const key = lastSegment(item.path ?? "");
  const duration = parseDuration(item.duration);
  return (
    <>
      <tr>
        <td>
          <StatusIcon state={item.isCached && state === "done" ? "cached" : state} />
        </td>
        <th scope="row">
          <span class={styles.item}>
            <a class="name" href={urls.step(runId, item.step || item.path)}>
              {key.startsWith("[") ? lastSegment(composite) + key : key}
              {item.isCall && item.step?.slice(item.path?.length)}
            </a>
            {label && (
              <span class={classes("muted truncate", styles.text)}>{formatItemLabel(label)}</span>
            )}
            {item.isDropped && (
              <span
                class="muted"
                title="Only an earlier attempt added it. It is not in the result."
              >
                dropped
              </span>
            )}
          </span>
        </th>
        {columns.map((column) => (
          <ValueCell key={column.id} column={column} json={column.jsonOf(item)} />
        ))}
        <td class="muted" data-numeric>
          {item.isCached ? "cached" : duration !== undefined && formatDuration(duration)}
        </td>
      </tr>
      {item.error && (
        <tr class={styles.error}>
          <td />
          <td colSpan={columns.length + 2}>
            <code>{item.error}</code>
          </td>
        </tr>
      )}
    </>
  );
}

function ValueCell({ column: { isNumeric, range }, json }: { column: ValueColumn; json?: string }) {
  if (json === undefined) return <td />;
  const value = parseMetric(json);
  return (
    <td data-numeric={isNumeric || undefined} title={json}>
      {value === undefined ? (
        <span class={classes("truncate", !isNumeric && styles.text)}>{formatJson(json)}</span>
      ) : (
        formatJson(json)
      )}
      {range && value !== undefined && (
        <span class={styles.range} title="Between the lowest and the highest value on this page">
          <span style={{ width: `${(100 * (value - range.min)) / (range.max - range.min)}%` }} />
        </span>
      )}
    </td>
  );
}
