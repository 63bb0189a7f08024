// Single sign-on: the authorization code flow with PKCE. The coordinator redeems the code, so this
// page connects to no other origin, and never holds the provider's tokens.

import { encodeBase64Url } from "@/lib/base64";
import { ApiError, call } from "./client";
import { forgetToken, setToken } from "./token";

const KEY = "dagmar-sign-in";

/** What this tab remembers while the user is at the provider. */
interface PendingSignIn {
  state: string;
  nonce: string;
  codeVerifier: string;
  returnUrl: string;
}

const random = () => encodeBase64Url(crypto.getRandomValues(new Uint8Array(32)));

const redirectUri = () => location.origin + location.pathname;

/** Leaves this page for the identity provider. */
export async function startSignIn() {
  const [state, nonce, codeVerifier] = [random(), random(), random()];
  const hash = await crypto.subtle.digest("SHA-256", new TextEncoder().encode(codeVerifier));
  const { authorizationUrl = "" } = await call("LoginService/StartBrowserLogin", {
    redirectUri: redirectUri(),
    state,
    nonce,
    codeChallenge: encodeBase64Url(new Uint8Array(hash)),
  });
  const pending: PendingSignIn = { state, nonce, codeVerifier, returnUrl: location.href };
  sessionStorage.setItem(KEY, JSON.stringify(pending));
  location.assign(authorizationUrl);
}

/** If the user has just returned from the provider, gets a token and restores the original URL. */
export async function finishSignIn() {
  const response = new URLSearchParams(location.search);
  if (!response.has("state")) return;
  const pending: PendingSignIn | null = JSON.parse(sessionStorage.getItem(KEY) ?? "null");
  sessionStorage.removeItem(KEY);
  history.replaceState(null, "", pending?.returnUrl ?? redirectUri());
  // Otherwise a link could sign the user in as its author.
  if (!pending || pending.state !== response.get("state")) {
    throw new ApiError({ message: "this sign-in did not start in this tab" });
  }
  const code = response.get("code");
  if (!code) {
    throw new ApiError({
      message: `the identity provider refused the sign-in: ${response.get("error")}`,
      details: response.getAll("error_description"),
    });
  }
  const { nonce, codeVerifier } = pending;
  const authorizationCode = { code, codeVerifier, nonce, redirectUri: redirectUri() };
  const { session } = await call("LoginService/Login", { authorizationCode });
  setToken(session?.token ?? "");
}

/** Ends the session on the cluster, and in all tabs. */
export async function signOut() {
  // Without a coordinator, the token is still removed from this browser, and expires later.
  await call("LoginService/Logout", {}).catch(() => {});
  forgetToken();
}
