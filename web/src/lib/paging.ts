import { updateQuery, useRoute } from "./router";

/** One page of a loaded list, and the props for its `Pager`. A query parameter has the offset. */
export function usePage<T>(parameter: string, all: T[], pageSize: number) {
  const requested = Number(useRoute().query[parameter]);
  const offset = requested > 0 && requested < all.length ? Math.floor(requested) : 0;
  const onChange = (next: number) => updateQuery({ [parameter]: next || undefined });
  return {
    rows: all.slice(offset, offset + pageSize),
    pager: { offset, pageSize, total: all.length, onChange },
  };
}
