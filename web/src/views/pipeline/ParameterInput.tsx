import { Field } from "@/components/Form";
import styles from "./Forms.module.css";
import { type ParameterField, splitOffset } from "./parameters";

interface Props {
  field: ParameterField;
  value: string;
  onChange: (value: string) => void;
}

/** A labelled control that fits the type of a parameter. */
export function ParameterInput({ field, value, onChange }: Props) {
  const { name, control, hint, isRequired } = field;
  if (control === "checkbox") {
    return (
      <label class={styles.checkbox}>
        <input
          type="checkbox"
          checked={value === "true"}
          onChange={(event) => onChange(String(event.currentTarget.checked))}
        />
        <strong>{name}</strong>
        {hint && <small>{hint}</small>}
      </label>
    );
  }
  const offset = control === "datetime" ? splitOffset(field.initial)[1] : "";
  const remarks = [
    isRequired && "required",
    control === "json" && "JSON",
    offset && `UTC${offset === "Z" ? "" : offset}`,
  ];
  const label = (
    <>
      {name} <span class={styles.remark}>{remarks.filter(Boolean).join(", ")}</span>
    </>
  );
  return (
    <Field label={label} hint={hint}>
      {(attributes) => (
        <Control
          field={field}
          value={offset ? splitOffset(value)[0] : value}
          onChange={(text) => onChange(text && text + offset)}
          attributes={attributes}
        />
      )}
    </Field>
  );
}

function Control({ field, value, onChange, attributes }: Props & { attributes: { id: string } }) {
  const { control, choices, initial, isRequired, isAutomatic } = field;
  const isText = control === "text" || control === "multiline";
  const common = {
    ...attributes,
    value,
    // Only text can be empty.
    required: isRequired || (!isAutomatic && !isText && initial !== ""),
    onInput: (event: { currentTarget: { value: string } }) => onChange(event.currentTarget.value),
  };
  switch (control) {
    case "select":
      return (
        <select {...common}>
          {!choices.includes(initial) && <option value="">Choose…</option>}
          {choices.map((choice) => (
            <option key={choice} value={choice}>
              {choice}
            </option>
          ))}
        </select>
      );
    case "json":
    case "multiline":
      return <textarea {...common} class={styles.code} rows={3} spellcheck={false} />;
    case "integer":
    case "number":
      return <input {...common} type="number" step={control === "integer" ? 1 : "any"} />;
    case "date":
      return <input {...common} type="date" />;
    case "datetime":
      return <input {...common} type="datetime-local" step="any" />;
    case "url":
      return <input {...common} type="url" placeholder="s3://bucket/path" />;
    default:
      return <input {...common} type="text" spellcheck={false} />;
  }
}
