import { FileCode } from "lucide-preact";
import { Code } from "@/components/Code";
import { EmptyState } from "@/components/Feedback";
import { Segmented } from "@/components/Form";
import { Card } from "@/components/Page";
import { TableFooter } from "@/components/Table";
import { updateQuery, useRoute } from "@/lib/router";
import { lastAttemptNote, type Step } from "./step";

/** The files with the code of a task, as they were when it ran. */
export function Sources({ step }: { step: Step }) {
  const { query } = useRoute();
  const { sources = [], command, kind } = step;
  const source = sources.find(({ path }) => path === query.source) ?? sources[0];
  if (!source && command && kind === "STEP_KIND_COMMAND") {
    return (
      <Card title="Command" note="no file with its code was recorded" flush>
        <Code text={command} language="bash" lineNumbers />
      </Card>
    );
  }
  if (!source) {
    return (
      <Card flush>
        <EmptyState icon={FileCode} title="No code was recorded">
          The run's snapshot of the project has no file with <code>{command}</code>.
        </EmptyState>
      </Card>
    );
  }
  const { path = "", text = "", line, isTruncated } = source;
  const chooser = sources.length > 1 && (
    <Segmented
      label="File"
      options={sources.map(({ path = "" }) => [path, path.split("/").at(-1) ?? path] as const)}
      value={path}
      onChange={(selected) => updateQuery({ source: selected })}
    />
  );
  return (
    <Card icon={FileCode} title={path} note={lastAttemptNote(step)} actions={chooser} flush>
      <Code key={path} text={text} path={path} line={line} lineNumbers />
      {isTruncated && <TableFooter>Only the start of this file is shown.</TableFooter>}
    </Card>
  );
}
