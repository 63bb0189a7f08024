// The API client: calls the methods of dagmar.v1 with JSON messages.

const TOKEN_KEY = "dagmar-token";
export const HIDDEN = "hidden";
// The error code for a server that cannot be reached.
export const UNAVAILABLE = "E0501";
const HIDDEN_TIMEOUT_MS = 5000;

// Moves the token from the URL to the session. `dagmar ui` puts it in the fragment, which browsers
// never send to a server.
export function consumeUrlToken() {
  const match = /^#token=([\w.-]+)(.*)$/.exec(location.hash);
  if (!match) return;
  setToken(match[1]);
  history.replaceState(null, "", `#${match[2]}`);
}

export function setToken(token) {
  sessionStorage.setItem(TOKEN_KEY, token);
}

// A new tab gets the token from open tabs of the same origin. In `localStorage` it would remain
// readable by whichever program listens on this port later.
export function shareToken() {
  const tabs = new BroadcastChannel(TOKEN_KEY);
  tabs.onmessage = ({ data: received }) => {
    const current = sessionStorage.getItem(TOKEN_KEY);
    if (current && !received) tabs.postMessage(current);
    if (current || !received) return;
    setToken(received);
    location.reload();
  };
  if (!sessionStorage.getItem(TOKEN_KEY)) tabs.postMessage("");
}

// The URL fragment prefix with the token, if every coordinator accepts it.
export function portableTokenFragment() {
  const token = sessionStorage.getItem(TOKEN_KEY) ?? "";
  return token.startsWith("dagmar-program.") ? `token=${token}` : "";
}

// A structured error from the server: code, message, details and help.
export class ApiError extends Error {
  constructor(body) {
    super(body.message);
    Object.assign(this, { code: "", details: [], help: [] }, body);
  }
}

const unavailable = () =>
  new ApiError({ code: UNAVAILABLE, message: "cannot reach the server" });

function post(method, message, signal) {
  const headers = { "content-type": "application/json" };
  const body = JSON.stringify(message);
  return send(`./dagmar.v1.${method}`, { method: "POST", headers, body, signal });
}

async function send(url, request) {
  const authorization = `Bearer ${sessionStorage.getItem(TOKEN_KEY) ?? ""}`;
  let response;
  try {
    response = await fetch(url, { ...request, headers: { ...request.headers, authorization } });
  } catch (error) {
    if (request.signal?.aborted) throw error;
    throw unavailable();
  }
  if (response.ok) return response;
  const body = await response.json().catch(() => ({ message: `HTTP ${response.status}` }));
  throw new ApiError(body);
}

// The content of a file as a Blob. Its path is given in bytes, since it need not be UTF-8.
export async function fetchArtifact(runId, step, path) {
  const escaped = Array.from(path, (byte) => `%${byte.toString(16).padStart(2, "0")}`).join("");
  const url = `./artifacts/${runId}/${escaped}?step=${encodeURIComponent(step)}`;
  return (await send(url, {})).blob();
}

// A unary call, such as call("RunService/ListRuns", {}).
export async function call(method, message, signal) {
  const response = await post(method, message, signal);
  return response.json().catch((error) => {
    throw signal?.aborted ? error : unavailable();
  });
}

// Calls `onMessage` with each message of a stream, until it ends or `onMessage` returns false.
// Fails once the tab has been hidden for a while; reconnect after `untilVisible`.
export async function stream(method, message, onMessage, signal) {
  const hidden = abortWhenHidden();
  const combined = AbortSignal.any([signal, hidden.signal].filter(Boolean));
  try {
    await read(await post(method, message, combined), onMessage);
  } catch (error) {
    throw combined.aborted ? combined.reason : error;
  } finally {
    hidden.abort();
  }
}

async function read(response, onMessage) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let partial = "";
  for (;;) {
    const { done, value } = await reader.read().catch(() => {
      throw unavailable();
    });
    if (done) return;
    const lines = (partial + value).split("\n");
    partial = lines.pop();
    for (const line of lines) {
      const message = JSON.parse(line);
      if (message.error) throw new ApiError(message.error);
      if (onMessage(message) === false) return reader.cancel();
    }
  }
}

const MAX_ENTRIES = 2000;

// Returns the record of a run, and the steps among the first entries of its history.
export async function readRun(runId, signal) {
  const result = { record: null, nodes: [] };
  let remaining = MAX_ENTRIES;
  await stream("RunService/GetRun", { runId }, (part) => {
    result.record ??= part.record;
    const { entries = [] } = part.entries ?? {};
    result.nodes.push(...entries.flatMap(({ node }) => node ?? []));
    remaining -= entries.length;
    return remaining > 0;
  }, signal);
  return result;
}

export function decodeBase64(base64) {
  const binary = atob(base64);
  const bytes = new Uint8Array(binary.length);
  for (let index = 0; index < bytes.length; index++) bytes[index] = binary.charCodeAt(index);
  return bytes;
}

let caller;

function getCaller() {
  caller ??= call("RunService/GetCaller", {});
  return caller;
}

export const canModifyRuns = async () => (await getCaller()).role !== "viewer";

// The addresses of all coordinators. Empty behind `dagmar ui`, which fails over by itself.
export async function listCoordinators() {
  if (!(await getCaller()).isCoordinator) return [];
  const { members = [] } = await call("ClusterService/ListMembers", {});
  return members.map(({ address }) => address);
}

// A reference to a large value, whose text is stored in the catalog.
const LARGE_VALUE = /\{"dagmar_value": "([0-9a-f]{64})", "bytes": (\d+)\}/g;
const MAX_EXPANDED_BYTES = 1000000;

// Replaces references to large values with their text, unless the result would be too large.
export async function expandLargeValues(json, signal) {
  const references = [...json.matchAll(LARGE_VALUE)];
  const length = references.reduce((sum, [, , bytes]) => sum + Number(bytes), 0);
  if (length === 0 || length > MAX_EXPANDED_BYTES) return json;
  const digests = references.map(([, hash]) =>
    btoa(hash.replace(/../g, (byte) => String.fromCharCode(parseInt(byte, 16)))));
  const texts = [];
  const decoder = new TextDecoder();
  let text = "";
  await stream("BlobService/GetBlobs", { digests }, ({ data = "", isLast }) => {
    text += decoder.decode(decodeBase64(data), { stream: !isLast });
    if (!isLast) return;
    texts.push(text);
    text = "";
  }, signal);
  return json.replace(LARGE_VALUE, () => texts.shift());
}

// Browsers allow six connections per server across all tabs, so hidden tabs close their streams.
function abortWhenHidden() {
  const hidden = new AbortController();
  const { signal } = hidden;
  const abort = () => hidden.abort(new ApiError({ code: HIDDEN, message: "the page is hidden" }));
  let timer;
  const restartTimer = () => {
    clearTimeout(timer);
    if (document.hidden) timer = setTimeout(abort, HIDDEN_TIMEOUT_MS);
  };
  document.addEventListener("visibilitychange", restartTimer, { signal });
  addEventListener("pagehide", abort, { signal });
  restartTimer();
  return hidden;
}

export async function untilVisible(signal) {
  while (document.hidden) {
    const listen = (resolve) =>
      document.addEventListener("visibilitychange", resolve, { once: true, signal });
    await new Promise(listen);
  }
}

// An idempotency key: 16 random bytes.
export function requestId() {
  return btoa(String.fromCharCode(...crypto.getRandomValues(new Uint8Array(16))));
}

// Rejects early if the signal is aborted.
export function sleep(milliseconds, signal) {
  return new Promise((resolve, reject) => {
    const timer = setTimeout(resolve, milliseconds);
    signal?.addEventListener("abort", () => {
      clearTimeout(timer);
      reject(signal.reason);
    });
  });
}
