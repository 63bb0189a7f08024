import { useState } from "preact/hooks";
import { Button } from "@/components/Button";
import { Message } from "@/components/Feedback";
import { StatusBadge } from "@/components/Status";
import { plural } from "@/lib/format";
import { groupBy } from "@/lib/group-by";
import { formatList } from "@/lib/triggers";
import { type Column, worstFirst } from "./columns";
import styles from "./Grid.module.css";

const MAX_NAMED_PARTITIONS = 2;
const FOLDED_COUNT = 5;

/** Says why partitions are in their states, also to those who cannot hover over their cells. */
export function Reasons({ partitions }: { partitions: Column[] }) {
  const [isUnfolded, setUnfolded] = useState(false);
  const explained = partitions.filter(
    ({ state, reason }) => reason && state !== "history" && state !== "unneeded",
  );
  const groups = [...groupBy(worstFirst(explained), ({ state, reason }) => `${state} ${reason}`)];
  if (groups.length === 0) return null;
  const shown = isUnfolded ? groups : groups.slice(0, FOLDED_COUNT);
  return (
    <ul class={styles.reasons} aria-label="Reasons">
      {shown.map(([id, group]) => (
        <li key={id}>
          <StatusBadge state={group[0].state} />
          <strong>
            {group.length > MAX_NAMED_PARTITIONS
              ? `Each of ${plural(group.length, "partition")}`
              : formatList(group.map(({ title }) => title))}
            :
          </strong>
          <span>
            <Message text={group[0].reason ?? ""} />
          </span>
        </li>
      ))}
      {groups.length > FOLDED_COUNT && (
        <li>
          <Button small variant="quiet" onClick={() => setUnfolded(!isUnfolded)}>
            {isUnfolded ? "Show fewer" : `Show ${groups.length - FOLDED_COUNT} more`}
          </Button>
        </li>
      )}
    </ul>
  );
}
