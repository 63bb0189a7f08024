import styles from "./Cluster.module.css";
import { formatUsage, resourceLabel, type Usage } from "./resources";

/** How much of a resource is reserved. The bar only repeats the text. */
export function Meter({ usage }: { usage: Usage }) {
  const fraction = Math.min(usage.used / usage.total || 0, 1);
  return (
    <div class={styles.meter}>
      <span class="muted truncate">{resourceLabel(usage.name)}</span>{" "}
      <span>{formatUsage(usage)}</span>
      <div class={styles.track}>
        <div style={{ width: `${100 * fraction}%` }} />
      </div>
    </div>
  );
}
