import { X } from "lucide-preact";
import { useCall } from "@/api/queries";
import type { RunSummary } from "@/api/schema";
import { Button } from "@/components/Button";
import { SearchInput } from "@/components/Form";
import { classes } from "@/lib/classes";
import { capitalize } from "@/lib/format";
import { useRoute } from "@/lib/router";
import { STATES, stateOf } from "@/lib/states";
import styles from "./FilterBar.module.css";
import { clearFilters, type Filters, hasFilters, RUN_STATES, setFilters } from "./filters";

type Option = [value: string, label: string];

const STATE_OPTIONS = RUN_STATES.map(stateOf).map(
  (state): Option => [state, capitalize(STATES[state].label)],
);

const toOptions = (values: (string | undefined)[]) =>
  [...new Set(values)].sort().flatMap((value): Option[] => (value ? [[value, value]] : []));

interface Props {
  /** The pipeline to which the list is limited. */
  pipeline?: string;
  listed: RunSummary[];
}

export function FilterBar({ pipeline, listed }: Props) {
  const { query } = useRoute();
  // The latest runs of each pipeline supply the choices that the current filters hide.
  const overviews = useCall("OverviewService/ListPipelineOverviews", {
    search: pipeline,
    pageSize: 200,
  });
  const pipelines = (overviews.data?.pipelines ?? []).filter(
    ({ name }) => !pipeline || name === pipeline,
  );
  const known = [...listed, ...pipelines.flatMap(({ runs = [] }) => runs)];
  const tags = toOptions([query.tag, ...known.map((run) => run.tag)]);
  return (
    <search class={classes("row", styles.filters)} aria-label="Filters">
      <SearchInput
        label="Search runs"
        placeholder="Search runs, or parameters with name=value"
        value={query.search ?? ""}
        onChange={(search) => setFilters({ search })}
      />
      <Choice name="state" options={STATE_OPTIONS} />
      {!pipeline && (
        <Choice
          name="pipeline"
          options={toOptions([query.pipeline, ...known.map((run) => run.pipeline)])}
        />
      )}
      {tags.length > 0 && <Choice name="tag" options={tags} />}
      <Day name="since" label="From" />
      <Day name="until" label="To" />
      {hasFilters(query) && (
        <Button variant="quiet" icon={X} onClick={clearFilters}>
          Clear filters
        </Button>
      )}
    </search>
  );
}

/** Binds a form control to a filter. */
function useFilter(name: keyof Filters) {
  const value = useRoute().query[name] ?? "";
  return {
    value,
    "data-set": value ? "" : undefined,
    onChange: (event: { currentTarget: { value: string } }) =>
      setFilters({ [name]: event.currentTarget.value }),
  };
}

function Choice({ name, options }: { name: keyof Filters; options: Option[] }) {
  return (
    <select aria-label={capitalize(name)} {...useFilter(name)}>
      <option value="">All {name}s</option>
      {options.map(([value, label]) => (
        <option key={value} value={value}>
          {label}
        </option>
      ))}
    </select>
  );
}

function Day({ name, label }: { name: keyof Filters; label: string }) {
  return (
    <label class={styles.date}>
      {label}
      <input type="date" {...useFilter(name)} />
    </label>
  );
}
