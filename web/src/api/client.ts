// Calls the methods of `dagmar.v1` with JSON messages.

import { encodeBase64 } from "@/lib/base64";
import { getNamespace } from "./namespace";
import type { StreamingMethods, UnaryMethods } from "./schema";
import { getToken } from "./token";

export type UnaryMethod = keyof UnaryMethods;
export type StreamingMethod = keyof StreamingMethods;
export type Method = UnaryMethod | StreamingMethod;
export type RequestOf<M extends Method> = (UnaryMethods & StreamingMethods)[M]["request"];
export type ResponseOf<M extends Method> = (UnaryMethods & StreamingMethods)[M]["response"];

interface ErrorBody {
  code?: string;
  reason?: string;
  message?: string;
  details?: string[];
  help?: string[];
}

/** An error of the service, with its code, such as `E0702`, and its reason, such as `NOT_FOUND`. */
export class ApiError extends Error {
  readonly code: string;
  readonly reason: string;
  readonly details: string[];
  readonly help: string[];

  constructor({ code = "", reason = "", message, details = [], help = [] }: ErrorBody) {
    super(message);
    this.code = code;
    this.reason = reason;
    this.details = details;
    this.help = help;
  }
}

const hasReason = (error: unknown, reason: string) =>
  error instanceof ApiError && error.reason === reason;

export const isNotFound = (error: unknown) => hasReason(error, "NOT_FOUND");
export const isForbidden = (error: unknown) => hasReason(error, "FORBIDDEN");
export const isUnreachable = (error: unknown) => hasReason(error, "UNREACHABLE");

/** Whether the same request can succeed later, such as after an election. */
export const isTransient = (error: unknown) => isUnreachable(error) || hasReason(error, "BUSY");

const unreachable = () =>
  new ApiError({ code: "E0501", reason: "UNREACHABLE", message: "cannot reach the server" });

/** Turns the failure of a network operation into an `ApiError`, unless the caller aborted it. */
export async function overNetwork<T>(
  operation: Promise<T>,
  signal?: AbortSignal | null,
): Promise<T> {
  try {
    return await operation;
  } catch {
    throw signal?.aborted ? signal.reason : unreachable();
  }
}

/** Like `fetch`, but sends the token and the namespace, and throws an `ApiError` on failure. */
export async function send(url: string, init: RequestInit = {}): Promise<Response> {
  const headers = new Headers(init.headers);
  headers.set("authorization", `Bearer ${getToken()}`);
  const namespace = getNamespace();
  if (namespace) headers.set("dagmar-namespace", encodeURIComponent(namespace));
  const response = await overNetwork(fetch(url, { ...init, headers }), init.signal);
  if (response.ok) return response;
  const body: ErrorBody | undefined = await response.json().catch(() => undefined);
  if (body?.code) throw new ApiError(body);
  // Any other body comes from a proxy in front of the server.
  throw response.status >= 502
    ? unreachable()
    : new ApiError({ message: `the server responded with HTTP ${response.status}` });
}

function post(method: Method, request: unknown, signal?: AbortSignal) {
  const headers = { "content-type": "application/json" };
  const body = JSON.stringify(request);
  return send(`./dagmar.v1.${method}`, { method: "POST", headers, body, signal });
}

export async function call<M extends UnaryMethod>(
  method: M,
  request: RequestOf<M>,
  signal?: AbortSignal,
): Promise<ResponseOf<M>> {
  const response = await post(method, request, signal);
  return overNetwork(response.json(), signal);
}

/** Yields the messages of a stream. Leaving the loop cancels the call. */
export async function* stream<M extends StreamingMethod>(
  method: M,
  request: RequestOf<M>,
  signal?: AbortSignal,
): AsyncGenerator<ResponseOf<M>> {
  const { body } = await post(method, request, signal);
  if (!body) return;
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  let partial = "";
  try {
    for (;;) {
      const { done, value } = await overNetwork(reader.read(), signal);
      if (done) return;
      const lines = value.split("\n");
      lines[0] = partial + lines[0];
      partial = lines.pop() ?? "";
      for (const line of lines) {
        const message = JSON.parse(line);
        if (message.error) throw new ApiError(message.error);
        yield message;
      }
    }
  } finally {
    reader.cancel().catch(() => {});
  }
}

/** Returns all messages of a stream. */
export async function collect<M extends StreamingMethod>(
  method: M,
  request: RequestOf<M>,
  signal?: AbortSignal,
): Promise<ResponseOf<M>[]> {
  const messages = [];
  for await (const message of stream(method, request, signal)) messages.push(message);
  return messages;
}

/** An idempotency key. */
export const newRequestId = () => encodeBase64(crypto.getRandomValues(new Uint8Array(16)));
