// The state of every view is in the URL's fragment, such as `#/run/NAME/STEP?tab=logs`. So no
// server needs to know the routes.

import { createContext } from "preact";
import { useContext } from "preact/hooks";

export type Query = Record<string, string | number | undefined>;

export interface Route {
  segments: string[];
  query: Record<string, string | undefined>;
}

function decode(segment: string): string {
  try {
    return decodeURIComponent(segment);
  } catch {
    return segment;
  }
}

export function parseRoute(hash: string): Route {
  const [path = "", ...query] = hash.replace(/^#/, "").split("?");
  return {
    segments: path.split("/").filter(Boolean).map(decode),
    query: Object.fromEntries(new URLSearchParams(query.join("?"))),
  };
}

// Brackets are common in step paths, and harmless in a fragment.
const encode = (segment: string) => encodeURIComponent(segment).replace(/%5[BD]/g, decode);

function href(segments: (string | undefined)[], query: Query = {}): string {
  const path = segments.flatMap((segment) => (segment ? encode(segment) : [])).join("/");
  const search = new URLSearchParams();
  for (const [name, value] of Object.entries(query)) {
    if (value !== undefined && value !== "") search.set(name, String(value));
  }
  return `#/${path}${search.size ? `?${search}` : ""}`;
}

/** The URLs of all views. */
export const urls = {
  home: () => href([]),
  runs: (query?: Query) => href(["runs"], query),
  pipeline: (name?: string, query?: Query) => href(["pipeline", name], query),
  run: (runId?: string, query?: Query) => href(["run", runId], query),
  step: (runId?: string, path?: string, query?: Query) => href(["run", runId, path], query),
  compare: (left?: string, right?: string, query?: Query) => href(["compare", left, right], query),
  lineage: (sha256?: string, query?: Query) => href(["lineage", sha256], query),
  cluster: () => href(["cluster"]),
};

/** The URL of the current view with other query parameters. An undefined value removes one. */
export function withQuery(changes: Query): string {
  const { segments, query } = parseRoute(location.hash);
  return href(segments, { ...query, ...changes });
}

export function navigate(url: string) {
  location.hash = url;
}

/** Changes query parameters without adding an entry to the browser's history. */
export function updateQuery(changes: Query) {
  location.replace(withQuery(changes));
}

export const RouteContext = createContext<Route>({ segments: [], query: {} });

export const useRoute = () => useContext(RouteContext);
