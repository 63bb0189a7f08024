import type { ComponentChildren } from "preact";
import styles from "./Forms.module.css";

interface Props {
  checked: boolean;
  onChange: (checked: boolean) => void;
  children: ComponentChildren;
}

export const Checkbox = ({ checked, onChange, children }: Props) => (
  <label class={styles.checkbox}>
    <input type="checkbox" checked={checked} onChange={() => onChange(!checked)} />
    {children}
  </label>
);
