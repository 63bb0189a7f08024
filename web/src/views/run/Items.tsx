import { Layers } from "lucide-preact";
import { useLiveRun } from "@/api/live-run";
import { useCall } from "@/api/queries";
import type { NodeCounts, NodeStatus, StepKind } from "@/api/schema";
import { EmptyState, Loaded } from "@/components/Feedback";
import { Segmented } from "@/components/Form";
import { Card } from "@/components/Page";
import { CountsBar } from "@/components/Status";
import { frameNoun } from "@/components/step-kinds";
import { Pager } from "@/components/Table";
import { capitalize, formatCount } from "@/lib/format";
import { updateQuery, urls, useRoute } from "@/lib/router";
import { listCounts } from "@/lib/states";
import styles from "./Items.module.css";
import { ItemTable } from "./ItemTable";
import { nextSort, parseSort } from "./item-columns";

const FILTERS = new Map<string, NodeStatus[]>([
  ["failed", ["NODE_STATUS_FAILED"]],
  ["running", ["NODE_STATUS_READY", "NODE_STATUS_LEASED"]],
  ["waiting", ["NODE_STATUS_WAITING"]],
  ["done", ["NODE_STATUS_SUCCEEDED"]],
  ["cancelled", ["NODE_STATUS_CANCELLED"]],
  ["skipped", ["NODE_STATUS_SKIPPED"]],
]);

interface Props {
  path: string;
  kind?: StepKind;
  pageSize?: number;
}

/** The progress and the items of a composite of the run on display. */
export function Items({ path, kind, pageSize = 10 }: Props) {
  const noun = frameNoun(kind);
  const { runId } = useLiveRun();
  const { segments, query } = useRoute();
  // A view can have several of these cards.
  const keys = { filter: `state.${path}`, sort: `sort.${path}`, page: `page.${path}` };
  const filter = query[keys.filter] ?? "";
  const statuses = FILTERS.get(filter);
  const sort = parseSort(query[keys.sort]);
  const offset = pageSize * Math.max(0, Number.parseInt(query[keys.page] ?? "", 10) - 1 || 0);
  const orderBy = sort.column === "state" ? "" : sort.column;
  const items = useCall(
    "StepService/ListItems",
    { runId, path, statuses, orderBy, descending: sort.descending, offset, pageSize },
    { follow: runId, keepPrevious: true },
  );
  const counts = items.data?.counts;
  const total = listCounts(counts).reduce((sum, { count }) => sum + count, 0);
  const changeSelection = (key: string, value?: string) =>
    updateQuery({ [key]: value, [keys.page]: undefined });

  const link = (
    <a class="name" href={urls.step(runId, path)}>
      {path}
    </a>
  );
  return (
    <Card
      flush
      icon={Layers}
      title={segments[2] === path ? path : link}
      note={total > 0 && <Progress counts={counts} total={total} />}
      actions={
        (statuses || listCounts(counts).length > 1) && (
          <Segmented
            label={`State of the ${noun}s of ${path}`}
            options={filterOptions(counts, total, filter)}
            value={filter}
            onChange={(value) => changeSelection(keys.filter, value)}
          />
        )
      }
    >
      <Loaded query={items}>
        {(page) => (
          <>
            {page.items?.length ? (
              <ItemTable
                path={path}
                heading={capitalize(noun)}
                page={page}
                sort={sort}
                onSort={(column) => changeSelection(keys.sort, nextSort(sort, column))}
              />
            ) : (
              <EmptyState icon={Layers} title={statuses ? `No ${filter} ${noun}s` : `No ${noun}s`}>
                {counts?.waiting || !total
                  ? `${capitalize(noun)}s are listed once they have started.`
                  : undefined}
              </EmptyState>
            )}
            <Pager
              offset={offset}
              pageSize={pageSize}
              total={page.totalSize ?? 0}
              onChange={(next) =>
                updateQuery({ [keys.page]: next > 0 ? Math.ceil(next / pageSize) + 1 : undefined })
              }
            />
          </>
        )}
      </Loaded>
    </Card>
  );
}

function Progress({ counts = {}, total }: { counts?: NodeCounts; total: number }) {
  const { succeeded = 0, failed = 0 } = counts;
  return (
    <span class={styles.progress}>
      <CountsBar counts={counts} />
      <span>
        {formatCount(succeeded)} of {formatCount(total)} done
        {failed > 0 && `, ${formatCount(failed)} failed`}
      </span>
    </span>
  );
}

/** The states that occur, and the selected one even if its last item has left it. */
function filterOptions(counts: NodeCounts | undefined, total: number, selected: string) {
  const byState = new Map<string, number>(listCounts(counts).map((it) => [it.state, it.count]));
  const option = (value: string, name: string, count = 0) =>
    [value, `${capitalize(name)} ${formatCount(count)}`] as const;
  const states = [...FILTERS.keys()].filter((state) => byState.has(state) || state === selected);
  return [
    option("", "all", total),
    ...states.map((state) => option(state, state, byState.get(state))),
  ];
}
