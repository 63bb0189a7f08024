import { GitCompareArrows, X } from "lucide-preact";
import type { RunSummary } from "@/api/schema";
import { Button } from "@/components/Button";
import { parseTime } from "@/lib/format";
import { urls } from "@/lib/router";
import { startedAt } from "@/lib/states";
import styles from "./CompareBar.module.css";
import { useSelection } from "./selection";

/** Appears once a run is selected. */
export function CompareBar({ listed }: { listed: RunSummary[] }) {
  const { ids, clear } = useSelection();
  const startOf = (id: string) =>
    parseTime(startedAt(listed.find(({ runId }) => runId === id) ?? {})) ?? 0;
  // The older run is the baseline.
  const [left, right] = [...ids].sort((a, b) => startOf(a) - startOf(b));
  if (!left) return null;
  return (
    <div class={styles.bar}>
      <p role="status">
        <strong>{left}</strong> and{" "}
        {right ? <strong>{right}</strong> : <span class="muted">one more run…</span>}
      </p>
      <Button
        variant="primary"
        icon={GitCompareArrows}
        href={urls.compare(left, right)}
        disabled={!right}
      >
        Compare
      </Button>
      <Button variant="quiet" icon={X} label="Clear the selection" onClick={clear} />
    </div>
  );
}
