import { Boxes } from "lucide-preact";
import { DEFAULT_NAMESPACE, namespaceUrl } from "@/api/namespace";
import { useNamespaces } from "@/api/queries";
import { urls, useRoute } from "@/lib/router";
import styles from "./TopBar.module.css";

/** Hidden for users who have only the default namespace. */
export function NamespaceSwitcher({ current = DEFAULT_NAMESPACE }: { current?: string }) {
  const names = useNamespaces().map(({ name = "" }) => name);
  const [view] = useRoute().segments;
  if ([current, ...names].every((name) => name === DEFAULT_NAMESPACE)) return null;
  // The other views show a run or a pipeline of this namespace.
  const fragment = view === "runs" || view === "cluster" ? urls[view]() : urls.home();
  return (
    <label class={styles.namespace} title="Namespace">
      <Boxes aria-hidden />
      <select
        aria-label="Namespace"
        value={current}
        onChange={({ currentTarget: select }) => {
          location.assign(namespaceUrl(select.value, fragment));
          // The Back button may restore this page as it is now.
          select.value = current;
        }}
      >
        {[...new Set([...names, current])].map((name) => (
          <option key={name} value={name}>
            {name}
          </option>
        ))}
      </select>
    </label>
  );
}
