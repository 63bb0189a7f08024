import { useCall } from "@/api/queries";
import { Message } from "@/components/Feedback";
import styles from "./Versions.module.css";

export const useVersionDiff = (name: string, leftVersion: number, rightVersion: number) =>
  useCall("PipelineService/DiffPipelineVersions", { name, leftVersion, rightVersion });

export function VersionChanges({ changes = [] }: { changes?: string[] }) {
  if (changes.length === 0) return <p class="muted small">These versions do not differ.</p>;
  return (
    <ul class={styles.changes}>
      {changes.map((change) => (
        <li key={change}>
          <Message text={change} />
        </li>
      ))}
    </ul>
  );
}
