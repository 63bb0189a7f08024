import { useMutation } from "@tanstack/preact-query";
import { call, isTransient, type RequestOf, type ResponseOf, type UnaryMethod } from "./client";
import { queryClient, useCan } from "./queries";

const MAX_RETRIES = 10;
const RETRY_DELAY_MS = 1000;

/**
 * A call that changes something; all views reload after it. A request with a `requestId` is
 * idempotent, so it is repeated during a failover. Hide the control unless `isAllowed`.
 */
export function useAction<M extends UnaryMethod>(
  method: M,
  callbacks: {
    onSuccess?: (response: ResponseOf<M>, request: RequestOf<M>) => void;
    onError?: (error: Error) => void;
  } = {},
) {
  const mutation = useMutation<ResponseOf<M>, Error, RequestOf<M>>({
    mutationFn: async (request) => {
      const maxRetries = "requestId" in request ? MAX_RETRIES : 0;
      for (let retries = 0; ; retries++) {
        try {
          return await call(method, request);
        } catch (error) {
          if (retries === maxRetries || !isTransient(error)) throw error;
          await new Promise((resolve) => setTimeout(resolve, RETRY_DELAY_MS));
        }
      }
    },
    onSuccess: (response, request) => callbacks.onSuccess?.(response, request),
    onError: (error) => callbacks.onError?.(error),
    onSettled: () => void queryClient.invalidateQueries(),
  });
  const { mutate: run, isPending, error, data, reset } = mutation;
  return { run, isPending, error, data, reset, isAllowed: useCan(method) };
}
