import { CircleCheck, Crown, TriangleAlert, Unplug } from "lucide-preact";
import { useCall } from "@/api/queries";
import type { Coordinator } from "@/api/schema";
import { Loaded, Message } from "@/components/Feedback";
import { Card } from "@/components/Page";
import { Tag } from "@/components/Status";
import { capitalize } from "@/lib/format";
import styles from "./Cluster.module.css";

export function Coordinators() {
  const query = useCall("ClusterService/ListMembers", {}, { poll: true });
  return (
    <Card title="Coordinators" flush>
      <Loaded query={query}>
        {({ members }) =>
          members ? (
            <ul class={styles.list}>
              {members.map((member) => (
                <Member key={member.peerAddress} member={member} />
              ))}
            </ul>
          ) : (
            <p class={styles.remark}>This cluster has a single coordinator, without failover.</p>
          )
        }
      </Loaded>
    </Card>
  );
}

function Member({ member }: { member: Coordinator }) {
  const { address, peerAddress, isLeader, isVoter, storeError } = member;
  return (
    <li>
      <p class="row">
        <span class="name">{address || peerAddress}</span>
        {isLeader ? (
          <Tag tone="accent" icon={Crown}>
            leader
          </Tag>
        ) : (
          <span class="muted">{isVoter ? "follower" : "catching up, no vote yet"}</span>
        )}
      </p>
      <Health member={member} />
      {storeError && (
        <p class="muted">
          <Message text={capitalize(storeError)} />
        </p>
      )}
    </li>
  );
}

function Health({ member: { isReachable, storeError } }: { member: Coordinator }) {
  if (!isReachable)
    return (
      <Tag tone="danger" icon={Unplug}>
        unreachable
      </Tag>
    );
  if (storeError)
    return (
      <Tag tone="danger" icon={TriangleAlert}>
        store error
      </Tag>
    );
  return (
    <Tag tone="success" icon={CircleCheck}>
      healthy
    </Tag>
  );
}
