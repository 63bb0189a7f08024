//! Identity of the code in a directory: commit, changed files and remote, read with libgit2.

use std::path::Path;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use dagmar_common::record::CodeIdentity;
use dagmar_common::time::WallTime;
use git2::{ErrorCode, Repository, Status, StatusOptions};

/// Changed files listed by name; the rest are counted.
const LISTED_CHANGES_MAX: usize = 20;
/// Longest wait for the git status of a large repository after the run has ended.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// A lookup of the code identity that runs concurrently with the run.
pub struct CodeLookup {
    since: WallTime,
    found: Receiver<CodeIdentity>,
}

impl CodeLookup {
    /// Starts the lookup on its own thread, so that no step waits for it. `on_found` gets the
    /// result as soon as it is known.
    pub fn start(
        dir: &Path,
        since: WallTime,
        on_found: impl FnOnce(&CodeIdentity) + Send + 'static,
    ) -> CodeLookup {
        let (sender, found) = channel();
        let dir = dir.to_owned();
        let look_up = move || {
            let code = read_identity(&dir, since);
            on_found(&code);
            // Sending fails if the run did not wait for the result.
            let _ = sender.send(code);
        };
        // If no thread can be started, the sender is dropped and the identity is `unknown`.
        let _ = std::thread::Builder::new().name("code-identity".to_owned()).spawn(look_up);
        CodeLookup { since, found }
    }

    /// A completed lookup, for an identity that the submitter has provided.
    pub fn known(code: CodeIdentity) -> CodeLookup {
        let (sender, found) = channel();
        let since = code.since;
        // The receiver is alive here.
        let _ = sender.send(code);
        CodeLookup { since, found }
    }

    /// Waits for the result, with a timeout. Call this when the run has ended.
    pub fn finish(self) -> CodeIdentity {
        let timed_out = unknown(self.since, "git status timed out");
        self.found.recv_timeout(LOOKUP_TIMEOUT).unwrap_or(timed_out)
    }
}

/// Whether the repository around `dir` tracks `path`, or anything below it.
pub fn tracks(dir: &Path, path: &Path) -> bool {
    let is_tracked = || {
        let repository = Repository::discover(dir).ok()?;
        let inside = path.strip_prefix(repository.workdir()?).ok()?;
        let Ok(index) = repository.index() else {
            // libgit2 reads neither split nor sparse indexes.
            return Some(repository.head().ok()?.peel_to_tree().ok()?.get_path(inside).is_ok());
        };
        // Joining "" appends the slash that keeps `.dagmar` from matching `.dagmar.yaml`.
        Some(index.get_path(inside, 0).is_some() || index.find_prefix(inside.join("")).is_ok())
    };
    is_tracked().unwrap_or(false)
}

/// A name that identifies the project in `dir`, and is the same in all clones of a repository.
pub fn project_name(dir: &Path) -> String {
    let dir = dir.canonicalize().unwrap_or_else(|_| dir.to_owned());
    let shared = Repository::discover(&dir).ok().and_then(|repository| {
        let (url, inside) = (remote(&repository), dir.strip_prefix(repository.workdir()?).ok()?);
        (!url.is_empty()).then(|| format!("{}/{}", host_and_path(&url), inside.display()))
    });

    shared.unwrap_or_else(|| format!("{}:{}", dagmar_daemon::host_name(), dir.display()))
}

/// The part of a remote's URL that is the same over HTTPS and SSH: `github.com/owner/name`.
fn host_and_path(url: &str) -> String {
    let parts = match url.split_once("://") {
        Some((_, rest)) => rest.split_once('/'),
        None => url.split_once(':'),
    };
    let (host, path) = parts.unwrap_or(("", url));
    let host = host.rsplit_once('@').map_or(host, |(_user, host)| host);
    let host = host.rsplit_once(':').map_or(host, |(host, _port)| host);
    format!("{host}/{}", path.trim_matches('/').trim_end_matches(".git"))
}

/// The identity of the code around `dir`. Errors and a timeout are recorded in it, not returned.
pub fn identity(dir: &Path, since: WallTime) -> CodeIdentity {
    CodeLookup::start(dir, since, |_| {}).finish()
}

fn read_identity(dir: &Path, since: WallTime) -> CodeIdentity {
    let repository = match Repository::discover(dir) {
        Ok(repository) => repository,
        Err(error) if error.code() == ErrorCode::NotFound => {
            return unknown(since, "not a git repository");
        }
        Err(error) => return unknown(since, error.message()),
    };
    let (identifier, error) = match repository.head().and_then(|head| head.peel_to_commit()) {
        Ok(commit) => (commit.id().to_string(), None),
        Err(error) if error.code() == ErrorCode::UnbornBranch => {
            (String::new(), Some("no commits yet".to_owned()))
        }
        Err(error) => (String::new(), Some(error.message().to_owned())),
    };
    let changes = changes(&repository);
    let (is_clean, message) = match (error, changes) {
        (Some(error), _) | (None, Err(error)) => (false, error),
        (None, Ok(changes)) => (changes.is_empty(), describe_changes(&changes)),
    };
    CodeIdentity {
        since,
        identifier,
        kind: "git".to_owned(),
        dependable: is_clean,
        url: remote(&repository),
        message,
    }
}

/// Lists tracked files that differ from the commit.
fn changes(repository: &Repository) -> Result<Vec<String>, String> {
    let mut options = StatusOptions::new();
    options.include_untracked(false).include_ignored(false).exclude_submodules(true);
    let statuses = repository.statuses(Some(&mut options));
    let statuses = statuses.map_err(|error| error.message().to_owned())?;
    let changed = statuses.iter().filter(|entry| entry.status() != Status::CURRENT);
    Ok(changed.map(|entry| String::from_utf8_lossy(entry.path_bytes()).into_owned()).collect())
}

fn describe_changes(changes: &[String]) -> String {
    if changes.is_empty() {
        return String::new();
    }
    let named = changes.len().min(LISTED_CHANGES_MAX);
    let mut text = format!("changes found in {}", changes[..named].join(", "));
    if named < changes.len() {
        text += &format!(" and {} more", changes.len() - named);
    }
    text
}

/// Returns the URL of `origin`, else of the first remote, without credentials.
fn remote(repository: &Repository) -> String {
    let named = |name: &str| {
        let remote = repository.find_remote(name).ok()?;
        remote.url().ok().map(without_credentials)
    };
    if let Some(url) = named("origin") {
        return url;
    }
    let names = repository.remotes();
    let first =
        names.ok().and_then(|names| names.iter().flatten().flatten().next().and_then(named));
    first.unwrap_or_default()
}

fn without_credentials(url: &str) -> String {
    let Some((scheme, rest)) = url.split_once("://") else { return url.to_owned() };
    let (host, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let host = host.rsplit_once('@').map_or(host, |(_, host)| host);
    format!("{scheme}://{host}{path}")
}

fn unknown(since: WallTime, reason: &str) -> CodeIdentity {
    CodeIdentity {
        since,
        kind: "git".to_owned(),
        message: reason.to_owned(),
        ..CodeIdentity::default()
    }
}

#[cfg(test)]
mod tests {
    use dagmar_fixtures::NOON;
    use tempfile::TempDir;

    use super::*;

    fn commit(repository: &Repository, file: &str) {
        let mut index = repository.index().unwrap();
        index.add_path(Path::new(file)).unwrap();
        index.write().unwrap();
        let tree = repository.find_tree(index.write_tree().unwrap()).unwrap();
        let author = git2::Signature::now("a", "a@example.org").unwrap();
        repository.commit(Some("HEAD"), &author, &author, "first", &tree, &[]).unwrap();
    }

    #[test]
    fn every_kind_of_directory_has_an_identity() {
        let scratch = TempDir::new().unwrap();
        let dir = scratch.path();
        let missing = read_identity(dir, NOON);
        assert_eq!((&*missing.message, missing.dependable), ("not a git repository", false));

        let repository = Repository::init(dir).unwrap();
        std::fs::write(dir.join("a.py"), "1\n").unwrap();
        let unborn = read_identity(dir, NOON);
        assert_eq!((&*unborn.message, &*unborn.identifier), ("no commits yet", ""));

        commit(&repository, "a.py");
        std::fs::write(dir.join("result.csv"), "untracked").unwrap();
        let clean = read_identity(dir, NOON);
        assert_eq!((clean.dependable, &*clean.message, &*clean.url), (true, "", ""));
        assert_eq!(clean.identifier.len(), 40);

        repository.remote("origin", "https://anna:token@example.org/house.git").unwrap();
        std::fs::write(dir.join("a.py"), "2 + 2\n").unwrap();
        let dirty = read_identity(dir, NOON);
        assert_eq!((dirty.dependable, &*dirty.message), (false, "changes found in a.py"));
        assert_eq!(dirty.url, "https://example.org/house.git");
        let (sender, found) = channel();
        let lookup = CodeLookup::start(dir, NOON, move |code| sender.send(code.clone()).unwrap());
        assert_eq!(found.recv().as_ref(), Ok(&dirty), "known before the run has ended");
        assert_eq!(lookup.finish(), dirty);
    }

    #[test]
    fn many_changes_are_counted() {
        let changes: Vec<String> = (0..25).map(|number| format!("f{number}")).collect();
        assert!(describe_changes(&changes).ends_with("f19 and 5 more"));
    }

    #[test]
    fn remote_urls_do_not_leak_credentials() {
        let check = |url, clean: &str| assert_eq!(without_credentials(url), clean);
        check("https://anna:token@example.org/a.git", "https://example.org/a.git");
        check("https://example.org/a@b.git", "https://example.org/a@b.git");
        check("git@example.org:house/a.git", "git@example.org:house/a.git");
        check("ssh://git@example.org", "ssh://example.org");
    }
}
