//! Identity of the code in a directory: commit, changed files and remote, read with libgit2.
//!
//! The identity is dependable only if checking out the commit gives exactly the code that ran.
//! Anything else, such as an untracked file or a git error, is recorded as a doubt instead of
//! failing the run. `Checkout` also tells `project_files` what git tracks and ignores.

use std::collections::HashSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use dagmar_storage::tree::Tree;
use dagmar_types::context::CodeIdentity;
use git2::{ErrorCode, Index, Oid, Repository, ResetType, Status, StatusOptions};

use crate::code_changes::DeclaredOutputs;
use crate::code_snapshot::list_paths;

/// Changed files listed by name; the rest are counted.
const LISTED_CHANGES_MAX: usize = 20;
/// The mode of a submodule in the index.
const SUBMODULE_MODE: u32 = 0o160_000;
/// The stage of an index entry that has no merge conflict.
const NORMAL_STAGE: i32 = 0;

/// A lookup of the commit and the changed files, which runs while a snapshot is taken.
pub(crate) struct CodeLookup {
    dir: PathBuf,
    found: Receiver<CodeIdentity>,
}

impl CodeLookup {
    pub fn start(dir: &Path) -> CodeLookup {
        let (sender, found) = channel();
        let own_dir = dir.to_owned();
        // Sending fails if the lookup was dropped or has timed out, which is harmless.
        let look_up = move || {
            let _ = sender.send(read_identity(&own_dir, Changes::Check));
        };
        // If no thread can be started, the sender is dropped, which `finish` takes for a timeout.
        let _ = std::thread::Builder::new()
            .name("code-identity".to_owned())
            .spawn(look_up);
        CodeLookup {
            dir: dir.to_owned(),
            found,
        }
    }

    /// Errors and a timeout are recorded in the identity.
    pub fn finish(self, timeout: Duration) -> CodeIdentity {
        self.found.recv_timeout(timeout).unwrap_or_else(|_| {
            let mut identity = head(&self.dir);
            identity.add_doubt("git status timed out");
            identity
        })
    }
}

/// A directory as its repository sees it.
pub(crate) struct Checkout {
    repository: Repository,
    /// The directory, relative to the top of the repository.
    inside: PathBuf,
    /// The files and submodules in the index, relative to the directory.
    pub(crate) tracked: HashSet<PathBuf>,
    pub(crate) submodules: HashSet<PathBuf>,
    /// Later ones take precedence.
    pub(crate) outer_ignore_files: Vec<OuterIgnoreFile>,
}

/// A file with ignore rules that apply to the directory of a [`Checkout`] from outside it.
pub(crate) struct OuterIgnoreFile {
    pub(crate) path: PathBuf,
    /// The directory to which the patterns in the file are relative.
    pub(crate) base: PathBuf,
}

impl Checkout {
    /// Like [`Self::try_open`], but a repository that cannot be opened counts as none.
    pub fn open(dir: &Path) -> Option<Checkout> {
        Checkout::try_open(dir).ok()?
    }

    /// None if the directory is in no repository, or if its repository ignores it.
    pub fn try_open(dir: &Path) -> Result<Option<Checkout>, git2::Error> {
        Ok(repository_of(dir)?.and_then(|repository| Checkout::of(repository, dir)))
    }

    /// None unless the directory is the top of a repository.
    pub fn open_nested(dir: &Path) -> Option<Checkout> {
        Checkout::of(Repository::open(dir).ok()?, dir)
    }

    fn of(repository: Repository, dir: &Path) -> Option<Checkout> {
        let top = repository.workdir()?;
        let inside = dir.strip_prefix(top).ok()?;

        // libgit2 reads neither split nor sparse indexes.
        let index = repository.index().or_else(|_| index_of_head(&repository));
        let mut tracked = HashSet::new();
        let mut submodules = HashSet::new();
        for entry in index.iter().flat_map(Index::iter) {
            let Ok(path) = Path::new(OsStr::from_bytes(&entry.path)).strip_prefix(inside) else {
                continue;
            };
            tracked.insert(path.to_owned());
            if entry.mode == SUBMODULE_MODE {
                submodules.insert(path.to_owned());
            }
        }

        // The directory is a submodule that is not checked out.
        if submodules.contains(Path::new("")) {
            return None;
        }

        let outer_ignore_files = outer_ignore_files(&repository, top, inside);
        Some(Checkout {
            repository,
            inside: inside.to_owned(),
            tracked,
            submodules,
            outer_ignore_files,
        })
    }

    /// Fails if `tracked` is only a guess, from the last commit.
    pub fn check_index(&self) -> Result<(), git2::Error> {
        self.repository.index().map(drop)
    }

    /// Whether the repository ignores a path in the directory, or its rules cannot be read.
    pub fn may_ignore(&self, path: &Path) -> bool {
        let ignored = self.repository.is_path_ignored(self.inside.join(path));
        ignored.unwrap_or(true)
    }
}

/// The user's global ignore file, the repository's `info/exclude`, and the `.gitignore` of each
/// directory from `top` down to the parent of `top/inside`. The files need not exist.
fn outer_ignore_files(repository: &Repository, top: &Path, inside: &Path) -> Vec<OuterIgnoreFile> {
    let global = repository
        .config()
        .and_then(|config| config.get_path("core.excludesFile"))
        .ok()
        .or_else(ignore::gitignore::gitconfig_excludes_path);
    let info_exclude = repository.commondir().join("info/exclude");
    let mut files = Vec::new();
    for path in global.into_iter().chain([info_exclude]) {
        files.push(OuterIgnoreFile {
            path,
            base: top.to_owned(),
        });
    }

    let mut directory = top.to_owned();
    for name in inside {
        files.push(OuterIgnoreFile {
            path: directory.join(".gitignore"),
            base: directory.clone(),
        });
        directory.push(name);
    }
    files
}

/// An in-memory index with the files of the commit that is checked out.
fn index_of_head(repository: &Repository) -> Result<Index, git2::Error> {
    let mut index = Index::new()?;
    index.read_tree(&repository.head()?.peel_to_tree()?)?;
    Ok(index)
}

/// The repository that contains a directory; None if it ignores the directory.
fn repository_of(directory: &Path) -> Result<Option<Repository>, git2::Error> {
    let repository = match Repository::discover(directory) {
        Err(error) if error.code() == ErrorCode::NotFound => return Ok(None),
        found => found?,
    };
    let inside = repository
        .workdir()
        .and_then(|top| directory.strip_prefix(top).ok());
    let is_part = match inside {
        None => false,
        Some(inside) if inside == Path::new("") => true,
        Some(inside) => !repository.is_path_ignored(inside)?,
    };
    Ok(is_part.then_some(repository))
}

/// Adds a doubt to `identity` if the snapshot has files that git does not track, apart from the
/// outputs of steps.
pub(crate) fn add_doubt_if_untracked(
    identity: &mut CodeIdentity,
    checkout: Option<&Checkout>,
    snapshot: &Tree,
    outputs: &DeclaredOutputs,
) {
    let has_commit = !identity.identifier.is_empty();
    if !has_commit {
        return;
    }

    // The index has only the directory of a submodule, so look up the ancestors of a path too.
    let is_tracked = |path: &Path| {
        checkout.is_some_and(|checkout| {
            path.ancestors()
                .any(|above| checkout.tracked.contains(above))
        })
    };
    let paths = snapshot.entries().iter().map(|entry| &*entry.path);
    let untracked: Vec<&Path> = paths
        .filter(|path| !is_tracked(path) && !outputs.contains(path))
        .collect();
    if let Some(names) = list_paths(untracked) {
        identity.add_doubt(&format!("untracked files: {names}"));
    }
}

/// Reads the commit that is checked out, as often as needed.
pub(crate) struct Head(Repository);

impl Head {
    pub fn open(dir: &Path) -> Option<Head> {
        Repository::discover(dir).ok().map(Head)
    }

    pub fn commit(&self) -> Option<String> {
        self.0.refname_to_id("HEAD").ok().map(|id| id.to_string())
    }
}

/// Whether the repository around `dir` tracks `path`, or anything below it.
pub fn tracks(dir: &Path, path: &Path) -> bool {
    try_tracks(dir, path).unwrap_or(false)
}

/// None if the path is in no readable repository.
fn try_tracks(dir: &Path, path: &Path) -> Option<bool> {
    let repository = Repository::discover(dir).ok()?;
    let inside = path.strip_prefix(repository.workdir()?).ok()?;
    let Ok(index) = repository.index() else {
        // libgit2 reads neither split nor sparse indexes.
        let tree = repository.head().ok()?.peel_to_tree().ok()?;
        return Some(tree.get_path(inside).is_ok());
    };

    // Joining "" appends the slash that keeps `.dagmar` from matching `.dagmar.yaml`.
    Some(
        index.get_path(inside, NORMAL_STAGE).is_some()
            || index.find_prefix(inside.join("")).is_ok(),
    )
}

/// A name that identifies the project in `dir`. If its repository has a remote, the name is the
/// same in all clones, such as `github.com/owner/name/subdirectory`. Otherwise it is `HOST:PATH`.
pub fn project_name(dir: &Path) -> String {
    let dir = dir.canonicalize().unwrap_or_else(|_| dir.to_owned());
    let shared = Repository::discover(&dir).ok().and_then(|repository| {
        let url = remote(&repository);
        let inside = dir.strip_prefix(repository.workdir()?).ok()?;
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
    let (authority, path) = parts.unwrap_or(("", url));
    let address = authority
        .rsplit_once('@')
        .map_or(authority, |(_user, address)| address);
    let host = address
        .rsplit_once(':')
        .map_or(address, |(host, _port)| host);
    format!("{host}/{}", path.trim_matches('/').trim_end_matches(".git"))
}

/// The commit of the code around `dir`, without a look at its files.
pub(crate) fn head(dir: &Path) -> CodeIdentity {
    read_identity(dir, Changes::Ignore)
}

/// Whether to compare the files with the commit, which is slow in a large repository.
#[derive(Clone, Copy)]
enum Changes {
    Check,
    Ignore,
}

fn read_identity(dir: &Path, changes: Changes) -> CodeIdentity {
    let repository = match Repository::discover(dir) {
        Ok(repository) => repository,
        Err(error) if error.code() == ErrorCode::NotFound => {
            return unknown("not a git repository");
        }
        Err(error) => return unknown(error.message()),
    };

    let (identifier, commit_error) = match repository.head().and_then(|head| head.peel_to_commit())
    {
        Ok(commit) => (commit.id().to_string(), None),
        Err(error) if error.code() == ErrorCode::UnbornBranch => {
            (String::new(), Some("no commits yet".to_owned()))
        }
        Err(error) => (String::new(), Some(error.message().to_owned())),
    };

    let changed = match changes {
        Changes::Check => changed_files(&repository),
        Changes::Ignore => Ok(Vec::new()),
    };

    let (is_clean, message) = match (commit_error, changed) {
        (Some(error), _) => (false, error),
        (None, Err(error)) => (false, error.message().to_owned()),
        (None, Ok(files)) => (files.is_empty(), describe_changes(&files)),
    };
    CodeIdentity {
        identifier,
        kind: "git".to_owned(),
        dependable: is_clean,
        url: remote(&repository),
        message,
        ..CodeIdentity::default()
    }
}

/// Lists tracked files that differ from the commit.
fn changed_files(repository: &Repository) -> Result<Vec<String>, git2::Error> {
    let mut options = StatusOptions::new();
    options.include_untracked(false).include_ignored(false);
    let statuses = repository.statuses(Some(&mut options))?;
    let changed = statuses
        .iter()
        .filter(|entry| entry.status() != Status::CURRENT);
    Ok(changed
        .map(|entry| String::from_utf8_lossy(entry.path_bytes()).into_owned())
        .collect())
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
    let first = names
        .ok()
        .and_then(|names| names.iter().flatten().flatten().next().and_then(named));
    first.unwrap_or_default()
}

fn without_credentials(url: &str) -> String {
    let Some((scheme, rest)) = url.split_once("://") else {
        return url.to_owned();
    };
    let (host, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let host = host.rsplit_once('@').map_or(host, |(_, host)| host);
    format!("{scheme}://{host}{path}")
}

fn unknown(reason: &str) -> CodeIdentity {
    CodeIdentity {
        kind: "git".to_owned(),
        message: reason.to_owned(),
        ..CodeIdentity::default()
    }
}

/// Moves the branch and the index of a copied repository to `commit`, and leaves its files alone.
pub fn reset_copy(git_dir: &Path, commit: &str) -> Result<(), git2::Error> {
    let repository = Repository::open(git_dir)?;
    let commit = repository.find_commit(Oid::from_str(commit)?)?;
    // Without a newer commit, the staged changes are probably still those of the recorded run.
    if repository.refname_to_id("HEAD").ok() == Some(commit.id()) {
        return Ok(());
    }
    repository.reset(commit.as_object(), ResetType::Mixed, None)
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    fn commit(repository: &Repository, file: &str) {
        let mut index = repository.index().unwrap();
        index.add_path(Path::new(file)).unwrap();
        index.write().unwrap();
        let tree = repository.find_tree(index.write_tree().unwrap()).unwrap();
        let author = git2::Signature::now("a", "a@example.org").unwrap();
        repository
            .commit(Some("HEAD"), &author, &author, "first", &tree, &[])
            .unwrap();
    }

    #[test]
    fn every_kind_of_directory_has_an_identity() {
        let scratch = TempDir::new().unwrap();
        let dir = scratch.path();
        let missing = read_identity(dir, Changes::Check);
        assert_eq!(
            (&*missing.message, missing.dependable),
            ("not a git repository", false)
        );

        let repository = Repository::init(dir).unwrap();
        std::fs::write(dir.join("a.py"), "1\n").unwrap();
        let unborn = read_identity(dir, Changes::Check);
        assert_eq!(
            (&*unborn.message, &*unborn.identifier),
            ("no commits yet", "")
        );

        commit(&repository, "a.py");
        std::fs::write(dir.join("result.csv"), "untracked").unwrap();
        let clean = read_identity(dir, Changes::Check);
        assert_eq!(
            (clean.dependable, &*clean.message, &*clean.url),
            (true, "", "")
        );
        assert_eq!(clean.identifier.len(), 40);

        repository
            .remote("origin", "https://anna:token@example.org/house.git")
            .unwrap();
        std::fs::write(dir.join("a.py"), "2 + 2\n").unwrap();
        let dirty = read_identity(dir, Changes::Check);
        assert_eq!(
            (dirty.dependable, &*dirty.message),
            (false, "changes found in a.py")
        );
        assert_eq!(dirty.url, "https://example.org/house.git");
        assert_eq!(
            CodeLookup::start(dir).finish(Duration::from_secs(60)),
            dirty
        );
    }

    #[test]
    fn many_changes_are_counted() {
        let changes: Vec<String> = (0..25).map(|number| format!("f{number}")).collect();
        assert!(describe_changes(&changes).ends_with("f19 and 5 more"));
    }

    #[test]
    fn remote_urls_do_not_leak_credentials() {
        let check = |url, clean: &str| assert_eq!(without_credentials(url), clean);
        check(
            "https://anna:token@example.org/a.git",
            "https://example.org/a.git",
        );
        check("https://example.org/a@b.git", "https://example.org/a@b.git");
        check("git@example.org:house/a.git", "git@example.org:house/a.git");
        check("ssh://git@example.org", "ssh://example.org");
    }
}
