import { TriangleAlert } from "lucide-preact";
import { useLayoutEffect, useRef } from "preact/hooks";
import { ErrorNotice, Loading } from "@/components/Feedback";
import { STATE_ICONS } from "@/components/Status";
import { TableFooter } from "@/components/Table";
import { Tooltips } from "@/components/Tooltip";
import { classes } from "@/lib/classes";
import { formatDuration } from "@/lib/format";
import { useSize } from "@/lib/hooks";
import { withQuery } from "@/lib/router";
import { hasEnded, runDuration, STATES, type State, stateOf, stepState } from "@/lib/states";
import { type Column, dateAxis, hasToleratedFailures, stepNames } from "./columns";
import styles from "./Grid.module.css";
import { KeyCell, RunBar, StepCell } from "./GridCells";
import { useTimelinesOfRuns } from "./queries";
import { useGridNavigation } from "./use-grid-navigation";
import type { Selection } from "./use-selection";

const [DATE_ROW, RUN_ROW, FIRST_STEP_ROW] = [0, 1, 2];
/** Fewer columns than this are not stretched across the card. */
const MIN_STRETCHED_COLUMNS = 24;

interface Props {
  /** Oldest first. */
  columns: Column[];
  /** The period of the partitions; absent if the columns are runs. */
  period?: string;
  /** The keys that are the rows, if each column stands for a whole period. */
  keys?: string[];
  /** Absent if the columns cannot be selected. */
  selection?: Selection;
}

/** Steps by partition or by run, or keys by period, for a flush `Card`. */
export function Grid({ columns, period, keys, selection }: Props) {
  const timelines = useTimelinesOfRuns(columns.flatMap(({ run }) => run ?? []));
  const loaded = columns.map((column) => {
    const response = timelines.data?.get(column.run?.runId ?? "");
    const summary = response?.summary;
    // Only the summary tells that a partition's run is paused or needs approval.
    const state = summary && column.state === "running" ? stateOf(summary.state) : column.state;
    return {
      column: { ...column, state },
      response,
      summary,
      duration: summary && runDuration(summary),
      steps: new Map(response?.rows?.map((step) => [step.path, step])),
      selected: { "data-selected": selection?.selected.includes(column.id) || undefined },
    };
  });
  const names = keys ?? stepNames(loaded.map(({ response }) => response));
  // A run that is stuck must not flatten the bars of all others.
  const ended = loaded.filter(({ summary }) => summary && hasEnded(summary));
  const longest = Math.max(0, ...(ended.length > 0 ? ended : loaded).map((it) => it.duration ?? 0));
  const { groups, labels } = dateAxis(columns, period);
  const isStretched = columns.length >= MIN_STRETCHED_COLUMNS;

  const { cell, onKeyDown } = useGridNavigation(
    { row: RUN_ROW, column: columns.length - 1 },
    ({ row, column }) => {
      if (row < FIRST_STEP_ROW) return column < columns.length;
      const cells = columns[column]?.byKey ?? loaded[column]?.steps;
      return cells?.has(names[row - FIRST_STEP_ROW] ?? "") ?? false;
    },
    (from, to, { shiftKey }) => {
      const [start, end] = [columns[from.column], columns[to.column]];
      if (shiftKey && start && end && from.row === to.row) selection?.extend(start.id, end.id);
    },
  );

  const scroller = useRef<HTMLDivElement>(null);
  const { width } = useSize(scroller);
  useLayoutEffect(() => {
    if (width > 0) scroller.current?.scrollTo({ left: scroller.current.scrollWidth });
  }, [width]);

  const states = new Set(
    loaded.flatMap(({ column, steps, summary }) => [
      column.state,
      ...[...(column.byKey?.values() ?? [])].map(({ state }) => state),
      ...[...steps.values()].map((step) => stepState(step, summary)),
    ]),
  );
  return (
    <>
      <Tooltips>
        <div ref={scroller} class={styles.scroll}>
          <table
            // biome-ignore lint/a11y/noNoninteractiveElementToInteractiveRole: ARIA allows it on a table
            role="grid"
            aria-label={keys ? "Keys by period" : `Steps by ${period ? "partition" : "run"}`}
            class={styles.grid}
            style={{ "--columns": columns.length }}
            onKeyDown={onKeyDown}
          >
            <colgroup>
              <col class={styles.names} />
              <col span={columns.length} class={classes(!isStretched && styles.few)} />
              <col class={classes(isStretched && styles.gutter)} />
            </colgroup>
            <thead>
              <tr class={styles.groups}>
                <td />
                {groups.map(({ start, span, label }) => (
                  <th key={start} scope="colgroup" colSpan={span}>
                    <span>{label}</span>
                  </th>
                ))}
              </tr>
              <tr class={styles.dates}>
                <td />
                {loaded.map(({ column, selected }, index) => (
                  <th key={column.id} scope="col" {...selected}>
                    <div class={styles.date}>
                      {labels[index]?.map((line) => (
                        <span key={line}>{line}</span>
                      ))}
                      {selection && (
                        <input
                          type="checkbox"
                          aria-label={`Select ${column.title}`}
                          {...cell(DATE_ROW, index)}
                          {...selection.checkbox(column.id)}
                        />
                      )}
                    </div>
                  </th>
                ))}
                <td aria-hidden />
              </tr>
              <tr class={classes(styles.durations, keys && styles.withoutBars)}>
                <th scope="row">
                  <strong>{keys ? "All" : "Run"}</strong>
                  {longest > 0 && <span>up to {formatDuration(longest)}</span>}
                </th>
                {loaded.map(({ column, summary, duration, selected }, index) => (
                  <td key={column.id} {...selected}>
                    <RunBar
                      column={column}
                      summary={summary}
                      duration={duration}
                      longest={longest}
                      attributes={cell(RUN_ROW, index)}
                    />
                  </td>
                ))}
              </tr>
            </thead>
            <tbody>
              {names.map((name, row) => (
                <tr key={name}>
                  <th scope="row" title={name}>
                    {keys ? <a href={withQuery({ key: name })}>{name}</a> : name}
                  </th>
                  {loaded.map(({ column, summary, steps, selected }, index) => {
                    const step = steps.get(name);
                    const partition = column.byKey?.get(name);
                    const attributes = cell(FIRST_STEP_ROW + row, index);
                    return (
                      <td
                        key={column.id}
                        class={classes(!step && !partition && styles.empty)}
                        {...selected}
                      >
                        {partition && <KeyCell partition={partition} attributes={attributes} />}
                        {step && (
                          <StepCell
                            column={column}
                            summary={summary}
                            step={step}
                            attributes={attributes}
                          />
                        )}
                      </td>
                    );
                  })}
                </tr>
              ))}
            </tbody>
          </table>
        </div>
      </Tooltips>
      {timelines.error ? <ErrorNotice error={timelines.error} /> : !timelines.data && <Loading />}
      <TableFooter>
        <Legend
          states={states}
          hasFailedItems={loaded.some(({ response }) => response?.rows?.some(hasToleratedFailures))}
        />
        {loaded.some(
          ({ response }) => (response?.totalSize ?? 0) > (response?.rows?.length ?? 0),
        ) && <span>Some runs have more steps. Open a run to see all of them.</span>}
      </TableFooter>
    </>
  );
}

interface LegendProps {
  states: ReadonlySet<State>;
  hasFailedItems: boolean;
}

function Legend({ states, hasFailedItems }: LegendProps) {
  const shown = (Object.keys(STATES) as State[]).filter((state) => states.has(state));
  return (
    <ul class={styles.legend} aria-label="Legend">
      {shown.map((state) => {
        const Icon = STATE_ICONS[state];
        return (
          <li key={state} data-tone={STATES[state].tone}>
            <Icon aria-hidden />
            {STATES[state].label}
          </li>
        );
      })}
      {hasFailedItems && (
        <li data-tone="warning">
          <TriangleAlert aria-hidden />
          done with failed items
        </li>
      )}
    </ul>
  );
}
