// Links to the websites that host git repositories.

const COMMIT_PAGES = new Map([
  ["github.com", "commit"],
  ["gitlab.com", "-/commit"],
  ["codeberg.org", "commit"],
  ["bitbucket.org", "commits"],
]);

/** `https://HOST/PROJECT`, `ssh://git@HOST:PORT/PROJECT.git` or `git@HOST:PROJECT.git`. */
const REMOTE = /^(?:\w+:\/\/)?(?:[^@/]+@)?([\w.-]+)(?::\d+\/|[:/])([\w./-]+?)(?:\.git)?\/?$/;

/** The page of a commit; undefined unless the remote is on a known forge. */
export function commitUrl(remote: string, commit: string): string | undefined {
  const [, host = "", project] = REMOTE.exec(remote) ?? [];
  const page = COMMIT_PAGES.get(host);
  if (!page || !/^[0-9a-f]+$/.test(commit)) return undefined;
  return `https://${host}/${project}/${page}/${commit}`;
}
