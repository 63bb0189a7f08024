import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { useAction } from "@/api/actions";
import { newRequestId } from "@/api/client";
import { useCall } from "@/api/queries";
import { Dialog } from "@/components/Dialog";
import { Loaded } from "@/components/Feedback";
import { Field } from "@/components/Form";
import { toast } from "@/components/Toasts";
import { navigate, urls } from "@/lib/router";
import styles from "./Forms.module.css";
import { ParameterInput } from "./ParameterInput";
import { changedValues, parameterFields } from "./parameters";

export function StartRunDialog({ name, onClose }: { name: string; onClose: () => void }) {
  const deployment = useCall("PipelineService/GetPipeline", { name });
  const [edits, setEdits] = useState<ReadonlyMap<string, string>>(new Map());
  const [tag, setTag] = useState("");
  const start = useAction("PipelineService/StartPipeline", {
    onSuccess: ({ runId, warnings = [] }) => {
      if (warnings.length > 0) toast({ warnings });
      navigate(urls.run(runId));
    },
  });
  const fields = parameterFields(deployment.data ?? {});
  const submit = () =>
    start.run({ name, tag, parameters: changedValues(fields, edits), requestId: newRequestId() });

  // The fields may appear after the dialog has opened.
  const form = useRef<HTMLDivElement>(null);
  useLayoutEffect(() => {
    if (!deployment.isSuccess) return;
    form.current?.querySelector<HTMLElement>("input, select, textarea")?.focus();
  }, [deployment.isSuccess]);

  return (
    <Dialog
      title={`Run ${name}`}
      submitLabel="Start run"
      disabled={!deployment.data}
      action={start}
      onSubmit={submit}
      onClose={onClose}
    >
      <Loaded query={deployment}>
        {({ pipeline }) => (
          <div ref={form} class="stack">
            <p class="muted small">
              Starts version {pipeline?.version?.number}
              {fields.length === 0 ? ", which has no parameters." : " with these parameters."}
            </p>
            {fields.map((field) => (
              <ParameterInput
                key={field.name}
                field={field}
                value={edits.get(field.name) ?? field.initial}
                onChange={(value) => setEdits((old) => new Map(old).set(field.name, value))}
              />
            ))}
            <Field
              label={
                <>
                  Tag <span class={styles.remark}>optional</span>
                </>
              }
              hint="A label by which you can find the run later."
            >
              {(attributes) => (
                <input
                  {...attributes}
                  value={tag}
                  onInput={(event) => setTag(event.currentTarget.value)}
                />
              )}
            </Field>
          </div>
        )}
      </Loaded>
    </Dialog>
  );
}
