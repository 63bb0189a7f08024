import { useMemo, useState } from "preact/hooks";
import { useExpandedJson } from "@/api/large-values";
import type { ArtifactRecord, NamedValue } from "@/api/schema";
import { plural } from "@/lib/format";
import { describeArtifact, describeValue, visibleValues } from "@/lib/values";
import { type Fact, Facts } from "./Page";
import styles from "./Values.module.css";

const FOLDED_CHARACTERS = 240;
const FOLDED_LINES = 4;

/** Parameters or outputs, without the hidden ones, and artifacts. */
export function Values(props: { values?: NamedValue[]; artifacts?: ArtifactRecord[] }) {
  const { values, artifacts = [] } = props;
  const facts: Fact[] = [];
  for (const { name = "", json = "null" } of visibleValues(values)) {
    facts.push([name, <Value key={name} json={json} />]);
  }
  for (const { name, size } of artifacts.map(describeArtifact)) facts.push([name, size]);
  return facts.length > 0 ? <Facts facts={facts} code /> : <p class="muted small">None</p>;
}

/** One value, which is folded if it is long. */
export function Value({ json }: { json: string }) {
  const expanded = useExpandedJson(json);
  const text = useMemo(() => describeValue(expanded), [expanded]);
  const [isOpen, setOpen] = useState(false);
  const start = text.slice(0, FOLDED_CHARACTERS).split("\n", FOLDED_LINES).join("\n");
  const isLong = start.length < text.trimEnd().length;
  return (
    <>
      <code class={styles.value}>{isLong && !isOpen ? `${start}…` : text}</code>
      {isLong && (
        <button
          type="button"
          class={styles.fold}
          aria-expanded={isOpen}
          onClick={() => setOpen(!isOpen)}
        >
          {isOpen ? "Show less" : `Show all ${plural(text.length, "character")}`}
        </button>
      )}
    </>
  );
}
