import { updateQuery, useRoute } from "@/lib/router";

/** The runs that are selected for a comparison. A third one replaces the first. */
export function useSelection() {
  const ids = useRoute().query.selected?.split(",").filter(Boolean).slice(-2) ?? [];
  const select = (next: string[]) => updateQuery({ selected: next.slice(-2).join(",") });
  return {
    ids,
    toggle: (id: string) => select(ids.includes(id) ? ids.filter((it) => it !== id) : [...ids, id]),
    clear: () => select([]),
  };
}
