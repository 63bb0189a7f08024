import { TriangleAlert } from "lucide-preact";
import { inNamespace } from "@/api/namespace";
import { useCall } from "@/api/queries";
import type { Pool } from "@/api/schema";
import { Loaded } from "@/components/Feedback";
import { Card } from "@/components/Page";
import { Tag } from "@/components/Status";
import { formatCount, plural } from "@/lib/format";
import { urls } from "@/lib/router";
import styles from "./Cluster.module.css";
import { Meter } from "./Meter";

const MAX_HOLDERS = 12;

export function Pools() {
  const query = useCall("PoolService/ListPools", {}, { poll: true });
  return (
    <Card title="Pools" flush>
      <Loaded query={query}>
        {({ pools }) =>
          pools ? (
            <ul class={styles.list}>
              {pools.map((pool) => (
                <PoolItem key={pool.name} pool={pool} />
              ))}
            </ul>
          ) : (
            <p class={styles.remark}>
              A pool limits how many steps run at once. To define one, run{" "}
              <code>{inNamespace("dagmar pool set NAME SIZE")}</code>.
            </p>
          )
        }
      </Loaded>
    </Card>
  );
}

function PoolItem({ pool }: { pool: Pool }) {
  const { name, size, rate, usedCount = 0, waitingCount, holders } = pool;
  return (
    <li>
      <p>
        <strong>{name}</strong>
        {rate && <span class="muted"> · starts at most {rate}</span>}
        {waitingCount ? <span class="muted"> · {plural(waitingCount, "step")} waiting</span> : null}
      </p>
      {size === undefined ? (
        <>
          <Tag tone="danger" icon={TriangleAlert}>
            not defined
          </Tag>
          <p class="muted">
            To define it, run <code>{inNamespace(`dagmar pool set ${name} SIZE`)}</code>.
          </p>
        </>
      ) : (
        <Meter usage={{ name: "Slots", used: usedCount, total: size }} />
      )}
      {holders && <Holders holders={holders.slice(0, MAX_HOLDERS)} total={usedCount} />}
    </li>
  );
}

function Holders({ holders, total }: { holders: string[]; total: number }) {
  return (
    <p class="row muted">
      Held by
      {holders.map((holder) => {
        const [runId, ...path] = holder.split("/");
        return (
          <a key={holder} href={urls.step(runId, path.join("/"))}>
            {holder}
          </a>
        );
      })}
      {total > holders.length && `and ${formatCount(total - holders.length)} more`}
    </p>
  );
}
