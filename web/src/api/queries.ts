// The cache of API responses, and the hooks that read through it.

import {
  keepPreviousData,
  QueryClient,
  type UseQueryResult,
  useQuery,
} from "@tanstack/preact-query";
import {
  call,
  isTransient,
  type Method,
  type RequestOf,
  type ResponseOf,
  type UnaryMethod,
} from "./client";
import { pinNamespace } from "./namespace";

const POLL_INTERVAL_MS = 2000;
const MAX_RETRY_DELAY_MS = 2000;

export const queryClient = new QueryClient({
  defaultOptions: {
    queries: {
      // Views keep their data during a failover, while the shell reports the lost connection.
      retry: (_, error) => isTransient(error),
      retryDelay: (failures) => Math.min(250 * 2 ** failures, MAX_RETRY_DELAY_MS),
      // The server may be on this machine, so it does not matter whether the browser is online.
      networkMode: "always",
      refetchOnWindowFocus: ({ meta }) => meta?.poll === true,
    },
    mutations: { networkMode: "always" },
  },
});

export interface QueryOptions {
  /** False suspends the query. */
  enabled?: boolean;
  /** Repeats the query every few seconds while the tab is visible. */
  poll?: boolean;
  /** Repeats the query whenever the run with this id, which must be on display, changes. */
  follow?: string;
  /** Keeps the previous data while a changed request loads, such as the next page. */
  keepPrevious?: boolean;
  /** The response to this key never changes. */
  immutable?: boolean;
}

export type Loadable<T> = UseQueryResult<T, Error>;

/** Caches the result of `load` under `key`, which must contain everything that it depends on. */
export function useLoad<T>(
  key: readonly [name: string, ...unknown[]],
  load: (signal: AbortSignal) => Promise<T>,
  { enabled = true, poll = false, follow, keepPrevious, immutable }: QueryOptions = {},
): Loadable<T> {
  return useQuery<T, Error>({
    queryKey: key,
    queryFn: ({ signal }) => load(signal),
    enabled,
    refetchInterval: poll && POLL_INTERVAL_MS,
    staleTime: immutable ? "static" : 0,
    placeholderData: keepPrevious ? keepPreviousData : undefined,
    meta: { poll, follow },
  });
}

export function useCall<M extends UnaryMethod>(
  method: M,
  request: RequestOf<M>,
  options?: QueryOptions,
): Loadable<ResponseOf<M>> {
  return useLoad([method, request], (signal) => call(method, request, signal), options);
}

async function loadSession(signal: AbortSignal) {
  const session = await call("WebService/GetSession", {}, signal);
  pinNamespace(session.namespace);
  return session;
}

/** Who the user is, and what this server offers. The shell renders views once it has loaded. */
export const useSession = () =>
  useLoad(["WebService/GetSession"], loadSession, { immutable: true });

/** Whether the server has a method, and the user's role allows it. */
export const useCan = (method: Method) => useSession().data?.methods?.includes(method) ?? false;

/** The namespaces in which the user has a role; none without a cluster. */
export function useNamespaces(options?: QueryOptions) {
  const method = "NamespaceService/ListNamespaces";
  return useCall(method, {}, { ...options, enabled: useCan(method) }).data?.namespaces ?? [];
}
