import { Clock, TriangleAlert } from "lucide-preact";
import type { Loadable } from "@/api/queries";
import type { GetQueueResponse, QueuedSteps } from "@/api/schema";
import { Loaded } from "@/components/Feedback";
import { Card } from "@/components/Page";
import { Tag } from "@/components/Status";
import { plural } from "@/lib/format";
import { formatList } from "@/lib/triggers";
import styles from "./Cluster.module.css";
import { describeWait, listNeeds, needsOtherWorker } from "./resources";

export function Queue({ query }: { query: Loadable<GetQueueResponse> }) {
  const { groups: shown = [], groupCount = 0 } = query.data ?? {};
  const note =
    groupCount > shown.length && `the ${shown.length} largest of ${plural(groupCount, "group")}`;
  return (
    <Card title="Queue" note={note} flush>
      <Loaded query={query}>
        {({ groups }) =>
          groups ? (
            <ul class={styles.list}>
              {groups.map((group) => (
                <Group key={[group.namespace, ...listNeeds(group)].join()} group={group} />
              ))}
            </ul>
          ) : (
            <p class={styles.remark}>No steps are waiting for a worker.</p>
          )
        }
      </Loaded>
    </Card>
  );
}

function Group({ group }: { group: QueuedSteps }) {
  const { stepCount = 0 } = group;
  return (
    <li>
      <p>
        <strong>{plural(stepCount, "step")}</strong>
        {group.namespace && ` of ${group.namespace}`} {stepCount === 1 ? "needs" : "each need"}{" "}
        {formatList(listNeeds(group))}
      </p>
      {needsOtherWorker(group) ? (
        <Tag tone="danger" icon={TriangleAlert}>
          no suitable worker
        </Tag>
      ) : (
        <Tag icon={Clock}>waiting</Tag>
      )}
      <p class="muted">{describeWait(group)}.</p>
    </li>
  );
}
