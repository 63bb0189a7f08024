// The bearer token. It is kept in `sessionStorage`: in `localStorage`, it would remain readable by
// whichever program listens on this port later.

const KEY = "dagmar-token";

export const getToken = () => sessionStorage.getItem(KEY) ?? "";

export const setToken = (token: string) => sessionStorage.setItem(KEY, token);

/** Moves the token out of the URL's fragment, where `dagmar ui` puts it. True if there was one. */
export function consumeUrlToken(): boolean {
  const [, token, route] = /^#token=([\w.-]+)(.*)$/.exec(location.hash) ?? [];
  if (!token) return false;
  setToken(token);
  history.replaceState(null, "", `#${route || "/"}`);
  return true;
}

/** Makes every tab, including this one, drop its token and all that it has loaded. */
export const forgetToken = () => new BroadcastChannel(KEY).postMessage(null);

/** Lets a new tab get the token from the open tabs of the same origin. */
export function shareTokenBetweenTabs(onReceive: () => void) {
  const tabs = new BroadcastChannel(KEY);
  tabs.onmessage = ({ data: received }: MessageEvent<string | null>) => {
    if (received === null) {
      sessionStorage.removeItem(KEY);
      location.replace(location.pathname);
      return;
    }
    const current = getToken();
    if (current && !received) tabs.postMessage(current);
    if (current || !received) return;
    setToken(received);
    onReceive();
  };
  if (!getToken()) tabs.postMessage("");
}

/** The start of a URL's fragment that passes the token on, if every coordinator accepts it. */
export function portableTokenFragment(): string {
  const token = getToken();
  return token.startsWith("dagmar-program.") ? `token=${token}` : "";
}
