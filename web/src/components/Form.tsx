import { Search } from "lucide-preact";
import type { ComponentChildren } from "preact";
import { useEffect, useId, useRef, useState } from "preact/hooks";
import styles from "./Form.module.css";

interface FieldProps {
  label: ComponentChildren;
  hint?: ComponentChildren;
  /** Renders the control with the attributes that connect it to the label and the hint. */
  children: (attributes: { id: string; "aria-describedby"?: string }) => ComponentChildren;
}

export function Field({ label, hint, children }: FieldProps) {
  const id = useId();
  const hintId = hint ? `${id}-hint` : undefined;
  return (
    <div class={styles.field}>
      <label for={id}>{label}</label>
      {children({ id, "aria-describedby": hintId })}
      {hint && <small id={hintId}>{hint}</small>}
    </div>
  );
}

interface TextFieldProps {
  label: string;
  hint?: string;
  required?: boolean;
  /** The id of a `datalist` with suggestions. */
  list?: string;
  value: string;
  onChange: (value: string) => void;
}

export function TextField({ label, hint, onChange, ...input }: TextFieldProps) {
  return (
    <Field label={label} hint={hint}>
      {(attributes) => (
        <input
          {...attributes}
          {...input}
          type="text"
          onInput={(event) => onChange(event.currentTarget.value)}
        />
      )}
    </Field>
  );
}

const SEARCH_DELAY_MS = 200;

interface SearchInputProps {
  label: string;
  /** The label by default. */
  placeholder?: string;
  value: string;
  /** Called once the user has stopped typing. */
  onChange: (value: string) => void;
  onKeyDown?: (event: KeyboardEvent) => void;
}

/** The `/` key focuses the first of these in a view. */
export function SearchInput({ label, placeholder, value, onChange, onKeyDown }: SearchInputProps) {
  const [draft, setDraft] = useState<string>();
  const timer = useRef(0);
  useEffect(() => setDraft((current) => (current === value ? undefined : current)), [value]);
  useEffect(() => () => clearTimeout(timer.current), []);
  const edit = (text: string) => {
    setDraft(text === value ? undefined : text);
    clearTimeout(timer.current);
    timer.current = window.setTimeout(() => onChange(text), SEARCH_DELAY_MS);
  };
  return (
    <span class={styles.search}>
      <Search aria-hidden />
      <input
        type="search"
        aria-label={label}
        placeholder={placeholder ?? label}
        value={draft ?? value}
        onInput={(event) => edit(event.currentTarget.value)}
        onKeyDown={onKeyDown}
      />
    </span>
  );
}

interface SwitchProps {
  label: string;
  checked: boolean;
  disabled?: boolean;
  onChange: (checked: boolean) => void;
}

export function Switch({ label, checked, disabled, onChange }: SwitchProps) {
  return (
    <button
      type="button"
      role="switch"
      class={styles.switch}
      aria-label={label}
      title={label}
      aria-checked={checked}
      disabled={disabled}
      onClick={() => onChange(!checked)}
    />
  );
}

interface SegmentedProps<T extends string> {
  label: string;
  options: readonly (readonly [value: T, label: string])[];
  value: T;
  onChange: (value: T) => void;
}

/** A choice among a few options. */
export function Segmented<T extends string>({
  label,
  options,
  value,
  onChange,
}: SegmentedProps<T>) {
  return (
    <fieldset class={styles.segmented} aria-label={label}>
      {options.map(([option, text]) => (
        <button
          key={option}
          type="button"
          aria-pressed={option === value}
          onClick={() => onChange(option)}
        >
          {text}
        </button>
      ))}
    </fieldset>
  );
}
