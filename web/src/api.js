// Calls of the API: the methods of dagmar.v1 with messages in JSON.

const TOKEN = "dagmar-token";
export const HIDDEN = "hidden";
// The code of a server that does not answer.
export const AWAY = "E0501";
const HIDDEN_AFTER = 5000;

// Takes the token out of the address. `dagmar ui` puts it behind the #, which browsers send to no
// server.
export function takeToken() {
  const given = /^#token=([\w.-]+)(.*)$/.exec(location.hash);
  if (!given) return;
  setToken(given[1]);
  history.replaceState(null, "", `#${given[2]}`);
}

export function setToken(token) {
  sessionStorage.setItem(TOKEN, token);
}

// A new tab gets the token from the open tabs of the same server. In `localStorage` the token would
// stay for whichever program listens on this port later.
export function shareToken() {
  const tabs = new BroadcastChannel(TOKEN);
  tabs.onmessage = ({ data: given }) => {
    const own = sessionStorage.getItem(TOKEN);
    if (own && !given) tabs.postMessage(own);
    if (own || !given) return;
    setToken(given);
    location.reload();
  };
  if (!sessionStorage.getItem(TOKEN)) tabs.postMessage("");
}

// The beginning of an address with the token, if it is good for every coordinator.
export function tokenForAll() {
  const token = sessionStorage.getItem(TOKEN) ?? "";
  return token.startsWith("dagmar-program.") ? `token=${token}` : "";
}

// A problem as the server tells it: code, message, details and help.
export class Problem extends Error {
  constructor(told) {
    super(told.message);
    Object.assign(this, { code: "", details: [], help: [] }, told);
  }
}

const away = () => new Problem({ code: AWAY, message: "the server does not answer" });

async function post(method, message, signal) {
  const request = {
    method: "POST",
    headers: {
      "content-type": "application/json",
      authorization: `Bearer ${sessionStorage.getItem(TOKEN) ?? ""}`,
    },
    body: JSON.stringify(message),
    signal,
  };
  let response;
  try {
    response = await fetch(`./dagmar.v1.${method}`, request);
  } catch (error) {
    if (signal?.aborted) throw error;
    throw away();
  }
  if (response.ok) return response;
  const told = await response.json().catch(() => ({ message: `HTTP ${response.status}` }));
  throw new Problem(told);
}

// One answer for one question: call("RunService/GetRun", {runId}).
export async function call(method, message, signal) {
  const response = await post(method, message, signal);
  return response.json().catch((error) => {
    throw signal?.aborted ? error : away();
  });
}

// Calls `take` with each message of a stream, until it ends or `take` returns false. Fails when the
// page has been hidden for a while: `shown` says when to go on.
export async function stream(method, message, take, signal) {
  const hidden = whenHidden();
  const ends = AbortSignal.any([signal, hidden.signal].filter(Boolean));
  try {
    await read(await post(method, message, ends), take);
  } catch (error) {
    throw ends.aborted ? ends.reason : error;
  } finally {
    hidden.abort();
  }
}

async function read(response, take) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (;;) {
    const { done, value } = await reader.read().catch(() => {
      throw away();
    });
    if (done) return;
    const lines = (rest + value).split("\n");
    rest = lines.pop();
    for (const line of lines) {
      const one = JSON.parse(line);
      if (one.error) throw new Problem(one.error);
      if (take(one) === false) return reader.cancel();
    }
  }
}

const ENTRIES_READ = 2000;

// The record of a run, and the steps among the first entries of its history.
export async function readRun(runId, signal) {
  const read = { record: null, nodes: [] };
  let left = ENTRIES_READ;
  await stream("RunService/GetRun", { runId }, (part) => {
    read.record ??= part.record;
    const { entries = [] } = part.entries ?? {};
    read.nodes.push(...entries.flatMap(({ node }) => node ?? []));
    left -= entries.length;
    return left > 0;
  }, signal);
  return { ...read, isWhole: left > 0 };
}

export function bytesOf(base64) {
  const letters = atob(base64);
  const bytes = new Uint8Array(letters.length);
  for (let place = 0; place < bytes.length; place++) bytes[place] = letters.charCodeAt(place);
  return bytes;
}

let caller;

function whoCalls() {
  caller ??= call("RunService/GetCaller", {});
  return caller;
}

// Whether this user may change runs.
export const mayChange = async () => (await whoCalls()).role !== "viewer";

// The addresses of all coordinators; none if `dagmar ui` serves this page, which finds them itself.
export async function coordinators() {
  if (!(await whoCalls()).isCoordinator) return [];
  const { members = [] } = await call("ClusterService/ListMembers", {});
  return members.map(({ address }) => address);
}

// The object that stands for a large value, whose text lies in the catalog.
const LARGE = /\{"dagmar_value": "([0-9a-f]{64})", "bytes": (\d+)\}/g;
// More text than this is no use on a page.
const LARGE_MAX = 1000000;

// A value with the texts of its large parts, unless these are too large.
export async function wholeOf(json, signal) {
  const parts = [...json.matchAll(LARGE)];
  const length = parts.reduce((sum, [, , bytes]) => sum + Number(bytes), 0);
  if (length === 0 || length > LARGE_MAX) return json;
  const digests = parts.map(([, hash]) =>
    btoa(hash.replace(/../g, (byte) => String.fromCharCode(parseInt(byte, 16)))));
  const texts = [];
  const decoder = new TextDecoder();
  let text = "";
  await stream("BlobService/GetBlobs", { digests }, ({ data = "", isLast }) => {
    text += decoder.decode(bytesOf(data), { stream: !isLast });
    if (!isLast) return;
    texts.push(text);
    text = "";
  }, signal);
  return json.replace(LARGE, () => texts.shift());
}

// Browsers open no more than six connections to a server, for all tabs together. So hidden pages
// end their streams.
function whenHidden() {
  const hidden = new AbortController();
  const { signal } = hidden;
  const end = () => hidden.abort(new Problem({ code: HIDDEN, message: "the page is hidden" }));
  let timer;
  const look = () => {
    clearTimeout(timer);
    if (document.hidden) timer = setTimeout(end, HIDDEN_AFTER);
  };
  document.addEventListener("visibilitychange", look, { signal });
  addEventListener("pagehide", end, { signal });
  look();
  return hidden;
}

// Waits until somebody can see the page.
export async function shown(signal) {
  while (document.hidden) {
    const listen = (resolve) =>
      document.addEventListener("visibilitychange", resolve, { once: true, signal });
    await new Promise(listen);
  }
}

// 16 random bytes, by which the server knows a repeated request again.
export function requestId() {
  return btoa(String.fromCharCode(...crypto.getRandomValues(new Uint8Array(16))));
}

// Waits, and ends early with an error if the signal says so.
export function pause(milliseconds, signal) {
  return new Promise((resolve, reject) => {
    const timer = setTimeout(resolve, milliseconds);
    signal?.addEventListener("abort", () => {
      clearTimeout(timer);
      reject(signal.reason);
    });
  });
}
