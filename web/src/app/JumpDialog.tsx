import { Workflow } from "lucide-preact";
import { useState } from "preact/hooks";
import { useCall } from "@/api/queries";
import { Modal } from "@/components/Dialog";
import { StatusIcon } from "@/components/Status";
import { Time } from "@/components/Time";
import { useDebounced } from "@/lib/hooks";
import { navigate, urls } from "@/lib/router";
import { startedAt, stateOf } from "@/lib/states";
import styles from "./JumpDialog.module.css";

/** Finds a pipeline or a run by a part of its name. */
export function JumpDialog({ onClose }: { onClose: () => void }) {
  const [text, setText] = useState("");
  const [selected, setSelected] = useState(0);
  const search = useDebounced(text.trim(), 100);
  const options = { keepPrevious: true };
  const pipelines = useCall(
    "OverviewService/ListPipelineOverviews",
    { search, pageSize: 4 },
    options,
  );
  const runs = useCall("RunService/ListRuns", { search, pageSize: 7 }, options);
  const results = [
    ...(pipelines.data?.pipelines ?? []).map(({ name }) => ({
      url: urls.pipeline(name),
      icon: <Workflow class="muted" aria-hidden />,
      name,
      note: "pipeline",
    })),
    ...(runs.data?.runs ?? []).map((run) => ({
      url: urls.run(run.runId),
      icon: <StatusIcon state={stateOf(run.state)} />,
      name: run.runId,
      note: <Time time={startedAt(run)} />,
    })),
  ];
  const isCurrent = search === text.trim() && !pipelines.isFetching && !runs.isFetching;

  const onKeyDown = (event: KeyboardEvent) => {
    const move = { ArrowDown: 1, ArrowUp: -1 }[event.key];
    const result = results[selected];
    if (move && results.length > 0) {
      setSelected((selected + move + results.length) % results.length);
    } else if (event.key === "Enter" && result && isCurrent) {
      navigate(result.url);
      onClose();
    } else return;
    event.preventDefault();
  };
  return (
    <Modal label="Go to" class={styles.dialog} onClose={onClose}>
      <input
        type="text"
        role="combobox"
        aria-label="Name of a run or a pipeline"
        placeholder="Name of a run or a pipeline"
        aria-expanded={results.length > 0}
        aria-controls="jump-results"
        aria-activedescendant={results[selected] && `jump-result-${selected}`}
        value={text}
        onInput={(event) => {
          setText(event.currentTarget.value);
          setSelected(0);
        }}
        onKeyDown={onKeyDown}
      />
      <div id="jump-results" role="listbox" aria-label="Results" aria-busy={!isCurrent}>
        {results.map(({ url, icon, name, note }, index) => (
          <a
            key={url}
            id={`jump-result-${index}`}
            href={url}
            role="option"
            aria-selected={index === selected}
            tabIndex={-1}
            onClick={onClose}
          >
            {icon}
            <span class="truncate">{name}</span>
            <small>{note}</small>
          </a>
        ))}
      </div>
      {isCurrent && results.length === 0 && <p>No run or pipeline matches.</p>}
    </Modal>
  );
}
