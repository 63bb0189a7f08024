import type { PartitionCounts } from "@/api/schema";
import { listNotDone } from "@/lib/partitions";
import { STATES } from "@/lib/states";
import { STATE_ICONS, Tag } from "./Status";

/** Says whether the data of a pipeline is current, and otherwise how many partitions are not. */
export function PartitionTags({ counts }: { counts: PartitionCounts }) {
  const notDone = listNotDone(counts);
  if (notDone.length > 0) {
    return notDone.map(({ state, text }) => (
      <Tag key={state} tone={STATES[state].tone} icon={STATE_ICONS[state]}>
        {text}
      </Tag>
    ));
  }
  if (!counts.done) return <Tag>Nothing built yet</Tag>;
  return (
    <Tag tone="success" icon={STATE_ICONS.done}>
      Current
    </Tag>
  );
}
