import type { NamedValue } from "@/api/schema";
import { formatJson } from "@/lib/format";
import { useRoute } from "@/lib/router";
import { setFilters } from "./filters";
import styles from "./RunTable.module.css";
import type { Row } from "./rows";
import { withParameter } from "./search";

const MAX_CHIPS = 3;

const format = ({ name, json = "" }: NamedValue) => `${name}=${formatJson(json)}`;

/** The first parameters of a run. Each is a button that filters the list by its value. */
export function ParameterChips({ parameters, varyingCount }: Omit<Row, "run">) {
  const { search = "" } = useRoute().query;
  if (parameters.length === 0) return null;
  const count = Math.min(varyingCount || MAX_CHIPS, MAX_CHIPS);
  const rest = parameters.slice(count);
  return (
    <div class={styles.chips}>
      {parameters.slice(0, count).map(({ name = "", json = "" }) => (
        <button
          key={name}
          type="button"
          class="truncate"
          title={`Show the runs with ${format({ name, json })}`}
          onClick={() => setFilters({ search: withParameter(search, name, json) })}
        >
          {name}=<span>{formatJson(json)}</span>
        </button>
      ))}
      {rest.length > 0 && <span title={rest.map(format).join("\n")}>+{rest.length}</span>}
    </div>
  );
}
