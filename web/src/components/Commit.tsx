import { commitUrl } from "@/lib/forge";
import { shortHash } from "@/lib/format";

interface Props {
  commit?: string;
  /** The code differed from the commit. */
  dirty?: boolean;
  /** The URL of the git remote. */
  repository?: string;
}

/** A short commit hash, which is a link if the repository is on a known forge. */
export function Commit({ commit, dirty, repository = "" }: Props) {
  if (!commit) return null;
  const href = commitUrl(repository, commit);
  const hash = <code title={commit}>{shortHash(commit)}</code>;
  return (
    <span>
      {href ? (
        <a href={href} target="_blank" rel="noreferrer" style={{ textDecoration: "underline" }}>
          {hash}
        </a>
      ) : (
        hash
      )}
      {dirty && <span title="The code had changes that were not committed"> with changes</span>}
    </span>
  );
}
