import { ChevronDown, ChevronUp } from "lucide-preact";
import { Button } from "@/components/Button";
import { SearchInput } from "@/components/Form";
import { formatCount } from "@/lib/format";
import { updateQuery } from "@/lib/router";
import styles from "./LogPanel.module.css";
import type { Matches } from "./use-search";

function describe({ count, position, isDone }: Matches): string {
  if (count === 0) return isDone ? "No matches" : "Searching…";
  return `${formatCount(position + 1)} of ${formatCount(count)}${isDone ? "" : "+"}`;
}

export function SearchBar({ text, matches }: { text: string; matches?: Matches }) {
  const search = (find: string) => updateQuery({ find });
  const onKeyDown = ({ key, shiftKey, currentTarget: input }: KeyboardEvent) => {
    if (key !== "Enter" || !(input instanceof HTMLInputElement)) return;
    if (input.value === text) matches?.move(shiftKey ? -1 : 1);
    else search(input.value);
  };
  const common = { variant: "quiet", small: true, disabled: !matches?.count } as const;
  return (
    <div class={styles.search}>
      <SearchInput label="Search the log" value={text} onChange={search} onKeyDown={onKeyDown} />
      <span class="muted" role="status">
        {matches && describe(matches)}
      </span>
      {matches && (
        <>
          <Button
            {...common}
            icon={ChevronUp}
            label="Previous match"
            onClick={() => matches.move(-1)}
          />
          <Button
            {...common}
            icon={ChevronDown}
            label="Next match"
            onClick={() => matches.move(1)}
          />
        </>
      )}
    </div>
  );
}
