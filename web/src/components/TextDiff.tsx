import { type DiffLine, pairLines, parseHunks, splitAtChange } from "@/lib/unified-diff";
import styles from "./TextDiff.module.css";

const CHANGES = {
  added: { sign: "+", tone: "success" },
  removed: { sign: "−", tone: "danger" },
  context: undefined,
};

/** The hunks of a unified diff, for a flush `Card`. */
export function TextDiff({ hunks, label = "Changes" }: { hunks: string; label?: string }) {
  const lines = parseHunks(hunks).filter(({ kind }, index) => index > 0 || kind !== "gap");
  const pairs = pairLines(lines);
  return (
    <table class={styles.diff} aria-label={label}>
      <tbody>
        {lines.map((line, index) => (
          <Line key={index} line={line} other={pairs.get(line)} />
        ))}
      </tbody>
    </table>
  );
}

function Line({ line, other }: { line: DiffLine; other?: DiffLine }) {
  if (line.kind === "gap" || line.kind === "remark") {
    return (
      <tr class={styles.note}>
        <td colSpan={3} />
        <td>{line.kind === "gap" ? "⋯" : line.text}</td>
      </tr>
    );
  }
  const change = CHANGES[line.kind];
  const [before, changed, after] = other ? splitAtChange(line.text, other.text) : [line.text];
  return (
    <tr data-tone={change?.tone}>
      <td class={styles.number}>{line.oldNumber}</td>
      <td class={styles.number}>{line.newNumber}</td>
      <td class={styles.sign}>{change?.sign}</td>
      <td class={styles.text}>
        {before}
        {changed && <mark>{changed}</mark>}
        {after}
      </td>
    </tr>
  );
}
