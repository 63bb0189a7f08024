// The namespace of this page. It is in the URL before the fragment, so that switching to another
// loads a new page, which shares no cached data with this one.

export const DEFAULT_NAMESPACE = "default";

const PARAMETER = "namespace";

let pinned: string | undefined;

const fromUrl = () => new URLSearchParams(location.search).get(PARAMETER) || undefined;

/** Undefined if neither the URL nor the server has named one yet. */
export const getNamespace = () => pinned ?? fromUrl();

export const namespaceUrl = (name: string, fragment: string) =>
  `?${new URLSearchParams({ [PARAMETER]: name })}${fragment}`;

/** Keeps the namespace that the server has chosen, and adds it to the links that users copy. */
export function pinNamespace(name = DEFAULT_NAMESPACE) {
  pinned = name;
  if (name !== DEFAULT_NAMESPACE) history.replaceState(null, "", namespaceUrl(name, location.hash));
}

/** Makes a command of the CLI apply to this page's namespace. */
export const inNamespace = (command: string) =>
  pinned && fromUrl() ? `${command} --namespace ${pinned}` : command;
