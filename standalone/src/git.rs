//! Identity of the code in a directory: commit, changed files and remote, read with libgit2.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use git2::{ErrorCode, Repository, Status, StatusOptions};
use serde_json::{Value, json};

use dagmar_common::error::Error;
use dagmar_common::record::CodeIdentity;
use dagmar_common::time::WallTime;
use dagmar_storage::files;

/// Changed files listed by name; the rest are counted.
const CHANGES_NAMED_MAX: usize = 20;
/// Longest wait for the git status of a large repository after the run has ended.
const PATIENCE: Duration = Duration::from_secs(5);

/// A lookup of the code identity that runs concurrently with the run.
pub struct CodeLookup {
    since: WallTime,
    found: Receiver<CodeIdentity>,
}

/// Starts the lookup on its own thread, so that no step waits for it. The result is written to the
/// `live` directory immediately, for `show` and in case the process is killed.
pub fn begin(dir: &Path, live: Option<&Path>, since: WallTime) -> CodeLookup {
    let (sender, found) = channel();
    let (dir, live) = (dir.to_owned(), live.map(Path::to_owned));
    let look = move || {
        let code = identity(&dir, since);
        if let Some(live) = live.filter(|_| !code.identifier.is_empty()) {
            // The identity is written again at the end of the run, and errors are reported then.
            let _ = remember(&live, &code);
        }
        // Sending fails if the run did not wait for the result.
        let _ = sender.send(code);
    };
    // If no thread can be started, the sender is dropped and the identity is `unknown`.
    let _ = std::thread::Builder::new().name("code-identity".to_owned()).spawn(look);
    CodeLookup { since, found }
}

impl CodeLookup {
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
        let nothing = unknown(self.since, "the git status took too long");
        self.found.recv_timeout(PATIENCE).unwrap_or(nothing)
    }
}

/// Whether the repository around `dir` tracks `path`, or anything below it.
pub fn tracks(dir: &Path, path: &Path) -> bool {
    let look = || {
        let repository = Repository::discover(dir).ok()?;
        let inside = path.strip_prefix(repository.workdir()?).ok()?;
        let Ok(index) = repository.index() else {
            // libgit2 reads neither split nor sparse indexes.
            return Some(repository.head().ok()?.peel_to_tree().ok()?.get_path(inside).is_ok());
        };
        // Joining "" appends the slash that keeps `.dagmar` from matching `.dagmar.yaml`.
        Some(index.get_path(inside, 0).is_some() || index.find_prefix(inside.join("")).is_ok())
    };
    look().unwrap_or(false)
}

/// A name that identifies the project in `dir`, and is the same in all clones of a repository.
pub fn project_name(dir: &Path) -> String {
    let dir = dir.canonicalize().unwrap_or_else(|_| dir.to_owned());
    let shared = Repository::discover(&dir).ok().and_then(|repository| {
        let (url, inside) = (remote(&repository), dir.strip_prefix(repository.workdir()?).ok()?);
        (!url.is_empty()).then(|| format!("{}/{}", host_and_path(&url), inside.display()))
    });
    let host = rustix::system::uname();
    shared.unwrap_or_else(|| format!("{}:{}", host.nodename().to_string_lossy(), dir.display()))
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

/// Reads the identity of the code around `dir`. Errors are recorded in it instead of returned.
pub fn identity(dir: &Path, since: WallTime) -> CodeIdentity {
    let repository = match Repository::discover(dir) {
        Ok(repository) => repository,
        Err(error) if error.code() == ErrorCode::NotFound => {
            return unknown(since, "not a git repository");
        }
        Err(error) => return unknown(since, error.message()),
    };
    let (identifier, fault) = match repository.head().and_then(|head| head.peel_to_commit()) {
        Ok(commit) => (commit.id().to_string(), None),
        Err(error) if error.code() == ErrorCode::UnbornBranch => {
            (String::new(), Some("nothing is committed yet".to_owned()))
        }
        Err(error) => (String::new(), Some(error.message().to_owned())),
    };
    let changes = changes(&repository);
    let (is_clean, message) = match (fault, changes) {
        (Some(fault), _) | (None, Err(fault)) => (false, fault),
        (None, Ok(changes)) => (changes.is_empty(), told(&changes)),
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

fn told(changes: &[String]) -> String {
    if changes.is_empty() {
        return String::new();
    }
    let named = changes.len().min(CHANGES_NAMED_MAX);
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
        remote.url().ok().map(without_secrets)
    };
    if let Some(url) = named("origin") {
        return url;
    }
    let names = repository.remotes();
    let first =
        names.ok().and_then(|names| names.iter().flatten().flatten().next().and_then(named));
    first.unwrap_or_default()
}

fn without_secrets(url: &str) -> String {
    let Some((scheme, rest)) = url.split_once("://") else { return url.to_owned() };
    let (host, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let host = host.rsplit_once('@').map_or(host, |(_, host)| host);
    format!("{scheme}://{host}{path}")
}

fn unknown(since: WallTime, why: &str) -> CodeIdentity {
    CodeIdentity {
        since,
        kind: "git".to_owned(),
        message: why.to_owned(),
        ..CodeIdentity::default()
    }
}

fn remembered_in(live: &Path) -> PathBuf {
    live.join("code")
}

/// Appends an identity to the live directory, for the archive and for later owners.
pub fn remember(live: &Path, code: &CodeIdentity) -> Result<(), Error> {
    let (path, line) = (remembered_in(live), to_json(code));
    let opened = std::fs::OpenOptions::new().create(true).append(true).open(&path);
    let written = opened.and_then(|mut file| file.write_all(format!("{line}\n").as_bytes()));
    written.map_err(|error| Error::storage("write", &path, &error))
}

/// Reads all recorded identities, oldest first. Damaged lines are skipped.
pub fn remembered(live: &Path) -> Result<Vec<CodeIdentity>, Error> {
    let bytes = files::read_if_exists(&remembered_in(live))?.unwrap_or_default();
    let one = |line: &[u8]| from_json(&serde_json::from_slice(line).ok()?);
    let mut all: Vec<_> = bytes.split(|byte| *byte == b'\n').filter_map(one).collect();
    all.dedup();
    Ok(all)
}

/// The identities for a run's context: the earlier ones, plus that of the code around `dir`.
pub fn for_context(earlier: &[CodeIdentity], dir: &Path, now: WallTime) -> Vec<CodeIdentity> {
    earlier.iter().cloned().chain([begin(dir, None, now).finish()]).collect()
}

pub fn to_json(code: &CodeIdentity) -> Value {
    json!({
        "since": code.since.0,
        "identifier": code.identifier,
        "kind": code.kind,
        "dependable": code.dependable,
        "url": code.url,
        "message": code.message,
    })
}

pub fn from_json(json: &Value) -> Option<CodeIdentity> {
    let text = |key: &str| json[key].as_str().map(str::to_owned);
    Some(CodeIdentity {
        since: WallTime(json["since"].as_i64()?),
        identifier: text("identifier")?,
        kind: text("kind")?,
        dependable: json["dependable"].as_bool()?,
        url: text("url")?,
        message: text("message")?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use dagmar_fixtures::NOON;
    use tempfile::TempDir;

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
        let nothing = identity(dir, NOON);
        assert_eq!((&*nothing.message, nothing.dependable), ("not a git repository", false));

        let repository = Repository::init(dir).unwrap();
        std::fs::write(dir.join("a.py"), "1\n").unwrap();
        let unborn = identity(dir, NOON);
        assert_eq!((&*unborn.message, &*unborn.identifier), ("nothing is committed yet", ""));

        commit(&repository, "a.py");
        std::fs::write(dir.join("result.csv"), "untracked").unwrap();
        let clean = identity(dir, NOON);
        assert_eq!((clean.dependable, &*clean.message, &*clean.url), (true, "", ""));
        assert_eq!(clean.identifier.len(), 40);

        repository.remote("origin", "https://anna:token@example.org/house.git").unwrap();
        std::fs::write(dir.join("a.py"), "2 + 2\n").unwrap();
        let dirty = identity(dir, NOON);
        assert_eq!((dirty.dependable, &*dirty.message), (false, "changes found in a.py"));
        assert_eq!(dirty.url, "https://example.org/house.git");
        assert_eq!(begin(dir, Some(dir), NOON).finish(), dirty);
        assert_eq!(remembered(dir), Ok(vec![dirty]), "known before the run has ended");
    }

    #[test]
    fn many_changes_are_counted() {
        let changes: Vec<String> = (0..25).map(|number| format!("f{number}")).collect();
        assert!(told(&changes).ends_with("f19 and 5 more"));
    }

    #[test]
    fn remote_urls_do_not_leak_credentials() {
        let check = |url, clean: &str| assert_eq!(without_secrets(url), clean);
        check("https://anna:token@example.org/a.git", "https://example.org/a.git");
        check("https://example.org/a@b.git", "https://example.org/a@b.git");
        check("git@example.org:house/a.git", "git@example.org:house/a.git");
        check("ssh://git@example.org", "ssh://example.org");
    }

    #[test]
    fn identities_persist_across_restarts() {
        let scratch = TempDir::new().unwrap();
        assert_eq!(remembered(scratch.path()), Ok(Vec::new()));
        let first = dagmar_fixtures::code();
        let second = CodeIdentity { since: WallTime(NOON.0 + 1), ..dagmar_fixtures::code() };
        remember(scratch.path(), &first).unwrap();
        remember(scratch.path(), &second).unwrap();
        let path = remembered_in(scratch.path());
        let mut bytes = std::fs::read(&path).unwrap();
        bytes.extend_from_slice(b"{\"since\": 1, \"ident");
        std::fs::write(&path, bytes).unwrap();
        assert_eq!(remembered(scratch.path()), Ok(vec![first, second]));
    }
}
