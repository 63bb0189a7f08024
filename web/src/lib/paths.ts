// Step paths, such as `each[3].fit`.

/** The composites and frames around a step, outermost first: `each` and `each[3]`. */
export const ancestorsOf = (path: string) =>
  [...path.matchAll(/[.[]/g)].map(({ index }) => path.slice(0, index));

/** The last part of a path: `fit` or `[3]`. */
export const lastSegment = (path: string) =>
  path.slice(ancestorsOf(path).at(-1)?.length ?? 0).replace(/^\./, "");

/** The id of the node that stands for a step: `each[*].fit` for `each[3].fit`. */
export const nodeIdOf = (path: string) => path.replace(/\[\d+\]/g, "[*]");
