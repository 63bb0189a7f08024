import { useNamespaces, useSession } from "@/api/queries";
import { Card } from "@/components/Page";
import { plural } from "@/lib/format";
import styles from "./Cluster.module.css";
import { Meter } from "./Meter";
import { quotaUsage } from "./resources";

/** How much of its quota this namespace uses; nothing if it is unlimited. */
export function Quota() {
  const name = useSession().data?.namespace;
  const namespace = useNamespaces({ poll: true }).find((it) => it.name === name) ?? {};
  const limited = quotaUsage(namespace);
  if (limited.length === 0) return null;
  const queued = namespace.usage?.queuedRuns;
  const remark = queued ? <span class="muted small">{plural(queued, "run")} queued</span> : null;
  return (
    <Card title={`Quota of ${name}`} actions={remark}>
      <div class={styles.meters}>
        {limited.map((usage) => (
          <Meter key={usage.name} usage={usage} />
        ))}
      </div>
    </Card>
  );
}
