//! Lists the files of a project, for an upload or for the record of a run in place.
//!
//! Tracked files come from the index of git, and the others from a walk. `git status` would list
//! the same files, but it cannot be stopped at a limit, and it needs a repository.
//!
//! In this module a `path` is relative to the project, and a `location` is absolute.

mod secrets_and_data;
#[cfg(test)]
mod tests;

use std::ffi::OsStr;
use std::fs::{self, FileType, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use dagmar_storage::credential_files::is_credential;
use dagmar_storage::is_ignored_dir;
use dagmar_storage::trace::BYTECODE_DIR;
use dagmar_types::collections::SortedSet;
use ignore::gitignore::{Gitignore, GitignoreBuilder};

pub use self::secrets_and_data::Exclusions;
use crate::STATE_DIR;
use crate::git::Checkout;
use crate::in_place_snapshot::SnapshotLimits;

const GIT_DIR: &str = ".git";
const IGNORE_FILE: &str = ".gitignore";
/// Never recorded, even if git tracks them.
const GENERATED_NAMES: [&str; 2] = ["node_modules", BYTECODE_DIR];
const VIRTUAL_ENVIRONMENT_MARKER: &str = "pyvenv.cfg";
/// A directory with one of these is a virtual environment or a cache.
const GENERATED_MARKERS: [&str; 3] = [VIRTUAL_ENVIRONMENT_MARKER, "conda-meta", "CACHEDIR.TAG"];
/// The only hidden directory that is recorded outside git. Others are assumed to belong to tools.
const CONFIGURATION_DIR: &str = ".config";
/// The walk visits at most this many directory entries for each file that the limits allow,
/// because directories and ignored files take time too.
const ENTRIES_PER_FILE: usize = 5;
const ENTRIES_MIN: usize = 10_000;

/// What the files are listed for. Every list leaves out ignored files, the data of parameters, and
/// untracked files with secrets. The purpose decides what else is left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// The files leave the machine, and steps get no others. Left out are untracked credentials
    /// and, outside git, everything hidden.
    Upload,
    /// Steps run in place and do not need the list, so it ends at the limits. Left out are
    /// generated directories and files with secrets, even if git tracks them.
    Record(SnapshotLimits),
}

/// A limit that a project exceeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exceeded {
    Files(usize),
    StoredBytes(u64),
}

/// All paths are relative to the project.
#[derive(Default)]
pub struct ProjectFiles {
    /// Regular files and links, sorted by path.
    pub(crate) files: Vec<(PathBuf, Metadata)>,
    /// The excluded paths to tell the user about. Tracked files below them are still listed.
    pub(crate) excluded: SortedSet<PathBuf>,
    /// The credential files that an upload leaves out.
    pub(crate) credentials: SortedSet<PathBuf>,
    pub(crate) unreadable: Vec<(PathBuf, io::Error)>,
    /// Set for an upload if an index of git is unreadable, so that its tracked files are unknown.
    pub(crate) index_error: Option<git2::Error>,
    /// Whether the directory of the run is listed although the project ignores it.
    pub(crate) is_base_ignored: bool,
    /// If set, `files` has only the tracked files, or none if not even those fit.
    pub(crate) exceeded: Option<Exceeded>,
}

impl ProjectFiles {
    pub fn list(
        exclusions: &Exclusions<'_>,
        checkout: Option<&Checkout>,
        purpose: Purpose,
    ) -> ProjectFiles {
        let mut lister = Lister::new(exclusions, purpose);
        let exceeded = lister.add_project(checkout).err();

        let mut found = lister.found;
        found.exceeded = exceeded;
        found.files.sort_unstable_by(|(a, _), (b, _)| a.cmp(b));
        // Drop duplicates, and paths below another listed path. The latter occur if a tracked
        // directory was replaced by a link, since the index still has its files.
        found
            .files
            .dedup_by(|(path, _), (previous, _)| path.starts_with(previous));
        found.remove_bytecode();
        found
    }

    /// Drops the compiled form of each listed module. Python would replace it in every copy of the
    /// project, where the source has another mtime, and a modified copy cannot be reused.
    fn remove_bytecode(&mut self) {
        let is_listed = |source: PathBuf| {
            self.files
                .binary_search_by(|(path, _)| path.cmp(&source))
                .is_ok()
        };
        let mut compiled = SortedSet::new();
        for (path, _) in &self.files {
            if source_of_bytecode(path).is_some_and(is_listed) {
                compiled.insert(path.clone());
            }
        }
        self.files.retain(|(path, _)| !compiled.contains(path));
    }
}

/// Maps `DIRECTORY/__pycache__/train.cpython-312.pyc` to `DIRECTORY/train.py`.
pub(crate) fn source_of_bytecode(path: &Path) -> Option<PathBuf> {
    let name = path.file_name()?.to_str()?;
    let (module, _tag) = name.strip_suffix(".pyc")?.split_once('.')?;
    let directory = path
        .parent()
        .filter(|parent| parent.ends_with(BYTECODE_DIR))?;
    Some(directory.with_file_name(format!("{module}.py")))
}

struct Lister<'a> {
    root: &'a Path,
    exclusions: &'a Exclusions<'a>,
    purpose: Purpose,
    /// Whether the project contains the home directory, whose hidden files are private.
    contains_home: bool,
    found: ProjectFiles,
    stored_bytes: u64,
    entry_count: usize,
}

/// What applies during the walk of the project, or of a repository in it.
struct Scope<'a> {
    /// Where the walk has started, relative to the project.
    base: &'a Path,
    checkout: Option<&'a Checkout>,
    /// Outermost first.
    rules: Vec<IgnoreFile>,
}

/// Compiled only when an untracked path needs it.
struct IgnoreFile {
    directory: PathBuf,
    path: PathBuf,
    compiled: Option<Gitignore>,
}

/// What becomes of an entry of a directory during the walk.
enum Verdict {
    Include,
    /// A directory with rules of its own.
    Repository,
    /// Left out of the walk, without telling the user.
    Skip,
    /// Left out, and reported in [`ProjectFiles::excluded`].
    Exclude,
    /// Left out, and reported in [`ProjectFiles::credentials`].
    Credential,
}

impl<'a> Lister<'a> {
    fn new(exclusions: &'a Exclusions<'a>, purpose: Purpose) -> Self {
        let root = exclusions.project.root();
        Lister {
            root,
            exclusions,
            purpose,
            contains_home: std::env::home_dir().is_some_and(|home| home.starts_with(root)),
            found: ProjectFiles::default(),
            stored_bytes: 0,
            entry_count: 0,
        }
    }

    fn is_upload(&self) -> bool {
        self.purpose == Purpose::Upload
    }

    fn add_project(&mut self, checkout: Option<&Checkout>) -> Result<(), Exceeded> {
        let base = Path::new("");
        if let Some(checkout) = checkout
            && let Err(exceeded) = self.add_tracked(base, checkout)
        {
            self.found.files.clear();
            return Err(exceeded);
        }

        // Over a limit, drop all untracked files rather than keep whichever the walk found first.
        let tracked_count = self.found.files.len();
        let added = self
            .add_untracked(base, checkout)
            .and_then(|()| self.add_run_directory_if_ignored());
        if added.is_err() {
            self.found.files.truncate(tracked_count);
        }
        added
    }

    /// A run from an ignored directory needs its files, so they are listed like a project outside git.
    fn add_run_directory_if_ignored(&mut self) -> Result<(), Exceeded> {
        let base = Path::new(&self.exclusions.base_dir);
        if !base
            .ancestors()
            .any(|above| self.found.excluded.contains(above))
        {
            return Ok(());
        }
        self.found.is_base_ignored = true;
        self.add_untracked(base, None)
    }

    fn add_tracked(&mut self, base: &Path, checkout: &Checkout) -> Result<(), Exceeded> {
        if self.is_upload()
            && let Err(error) = checkout.check_index()
        {
            self.found.index_error = Some(error);
        }

        // A record leaves out virtual environments even if they have been committed.
        let environments: Vec<&Path> = checkout
            .tracked
            .iter()
            .filter(|path| path.ends_with(VIRTUAL_ENVIRONMENT_MARKER))
            .filter_map(|marker| marker.parent())
            .filter(|directory| *directory != Path::new(""))
            .collect();
        for tracked in checkout.tracked.difference(&checkout.submodules) {
            let path = base.join(tracked);
            let is_in_environment = environments.iter().any(|above| tracked.starts_with(above));
            if self.includes_tracked(&path) && (self.is_upload() || !is_in_environment) {
                self.add_file(path)?;
            }
        }
        Ok(())
    }

    fn includes_tracked(&self, path: &Path) -> bool {
        let location = self.root.join(path);
        if self.is_state_or_data(&location) {
            return false;
        }
        if self.is_upload() {
            return true;
        }
        let is_derived = path
            .iter()
            .any(|name| is_git_or_state_dir(name) || is_generated(name));
        !is_derived && !self.exclusions.is_private(&location)
    }

    fn is_state_or_data(&self, location: &Path) -> bool {
        location.starts_with(self.exclusions.project.state()) || self.exclusions.is_data(location)
    }

    /// Adds the files that the index does not list, which include those of submodules.
    fn add_untracked(&mut self, base: &Path, checkout: Option<&Checkout>) -> Result<(), Exceeded> {
        self.walk(base, &mut Scope::new(base, checkout))?;

        let Some(checkout) = checkout else {
            return Ok(());
        };
        for submodule in &checkout.submodules {
            let path = base.join(submodule);
            let metadata = fs::symlink_metadata(self.root.join(&path));
            if metadata.is_ok_and(|metadata| metadata.is_dir()) && self.includes_tracked(&path) {
                self.add_repository(&path)?;
            }
        }
        Ok(())
    }

    fn add_repository(&mut self, directory: &Path) -> Result<(), Exceeded> {
        let checkout = Checkout::open_nested(&self.root.join(directory));
        if let Some(checkout) = &checkout {
            self.add_tracked(directory, checkout)?;
        }
        self.add_untracked(directory, checkout.as_ref())
    }

    /// Adds a repository that is not a submodule.
    fn add_clone(&mut self, directory: PathBuf, outer: &Scope<'_>) -> Result<(), Exceeded> {
        // In a project outside git, nothing counts as tracked.
        if outer.checkout.is_none() {
            return self.add_untracked(&directory, None);
        }

        let count_before = self.found.files.len();
        self.add_repository(&directory)?;

        // A rule of the outer repository such as `clone/*` ignores all files of the clone, but not
        // its directory, so the walk has entered it. Such a clone is taken out of an upload again.
        // The ancestors of each file are checked too, because libgit2 reports a file that matches a
        // `!` rule as not ignored even if its directory is.
        let is_ignored = |path: &Path| {
            path.ancestors()
                .take_while(|above| *above != directory)
                .any(|above| outer.libgit2_ignores(above))
        };
        let added = &self.found.files[count_before..];
        if self.is_upload() && added.iter().all(|(path, _)| is_ignored(path)) {
            self.found.files.truncate(count_before);
            self.found.excluded.insert(directory);
        }
        Ok(())
    }

    fn walk(&mut self, directory: &Path, scope: &mut Scope<'_>) -> Result<(), Exceeded> {
        let entries = self.read_directory(directory)?;
        let has = |name: &str| entries.iter().any(|(other, _)| other.as_os_str() == name);
        let is_root = directory == Path::new("");
        if !self.is_upload() && !is_root && GENERATED_MARKERS.into_iter().any(has) {
            return Ok(());
        }

        let outer_rule_count = scope.rules.len();
        if has(IGNORE_FILE) {
            let location = self.root.join(directory);
            let rules = IgnoreFile::new(&location, &location.join(IGNORE_FILE));
            scope.rules.push(rules);
        }

        for (name, kind) in entries {
            let path = directory.join(name);
            match self.judge(&path, kind, scope) {
                Verdict::Include if kind.is_dir() => self.walk(&path, scope)?,
                Verdict::Include => self.add_file(path)?,
                Verdict::Repository => self.add_clone(path, scope)?,
                Verdict::Skip => {}
                Verdict::Exclude => {
                    self.found.excluded.insert(path);
                }
                Verdict::Credential => {
                    self.found.credentials.insert(path);
                }
            }
        }

        scope.rules.truncate(outer_rule_count);
        Ok(())
    }

    fn judge(&self, path: &Path, kind: FileType, scope: &mut Scope<'_>) -> Verdict {
        let location = self.root.join(path);
        let name = path.file_name().unwrap_or_default();
        let is_dir = kind.is_dir();

        // `DAGMAR_DIR` allows further state directories, such as `.dagmar-anna`.
        let is_other_state = is_dir && name.as_bytes().starts_with(STATE_DIR.as_bytes());
        // Tracked files are added from the index, and data is stored with its parameter.
        if scope.is_in_index(path, kind)
            || is_git_or_state_dir(name)
            || is_other_state
            || self.is_state_or_data(&location)
        {
            return Verdict::Skip;
        }

        // This precedes the ignore rules: workers need `uv.lock` even if git ignores it.
        if kind.is_file() && self.exclusions.uv_files.contains(path) {
            return Verdict::Include;
        }
        if scope.ignores(&location, kind)
            || self.exclusions.is_private(&location)
            || (is_dir && is_ignored_dir(&location))
        {
            return Verdict::Exclude;
        }

        let is_in_git = scope.checkout.is_some();
        let is_hidden = name.as_bytes().starts_with(b".");
        let is_repository = is_dir && location.join(GIT_DIR).exists() && !scope.tracks_below(path);
        if self.is_upload() {
            if scope.libgit2_ignores(path) {
                return Verdict::Exclude;
            }
            // Tracked files are uploaded even from a directory such as `.aws`. If there may be any,
            // the walk enters the directory, so that the warning names only the untracked files.
            let may_have_tracked_files = is_dir && is_in_git && !is_repository;
            if !may_have_tracked_files && is_credential(self.root, path) {
                return Verdict::Credential;
            }
            if is_hidden && !is_in_git {
                return Verdict::Exclude;
            }
        } else {
            let is_tool_state = is_dir && !is_in_git && name != CONFIGURATION_DIR;
            if is_generated(name) || (is_hidden && (self.contains_home || is_tool_state)) {
                return Verdict::Exclude;
            }
        }

        if is_repository {
            Verdict::Repository
        } else {
            Verdict::Include
        }
    }

    fn read_directory(&mut self, directory: &Path) -> Result<Vec<(PathBuf, FileType)>, Exceeded> {
        let entries = match fs::read_dir(self.root.join(directory)) {
            Ok(entries) => entries,
            Err(error) => {
                self.add_unreadable(directory.to_owned(), error);
                return Ok(Vec::new());
            }
        };

        let mut found = Vec::new();
        for entry in entries {
            self.entry_count += 1;
            self.check_limits()?;
            match entry.and_then(|entry| Ok((PathBuf::from(entry.file_name()), entry.file_type()?)))
            {
                Ok(entry) => found.push(entry),
                Err(error) => self.add_unreadable(directory.to_owned(), error),
            }
        }
        Ok(found)
    }

    fn add_file(&mut self, path: PathBuf) -> Result<(), Exceeded> {
        match fs::symlink_metadata(self.root.join(&path)) {
            Ok(metadata) if metadata.is_file() || metadata.is_symlink() => {
                if let Purpose::Record(limits) = self.purpose
                    && metadata.len() <= limits.file_bytes
                {
                    self.stored_bytes = self.stored_bytes.saturating_add(metadata.len());
                }
                self.found.files.push((path, metadata));
            }
            // A socket, a pipe, or a directory in the place of a tracked file.
            Ok(_) => {
                self.found.excluded.insert(path);
            }
            Err(error) => self.add_unreadable(path, error),
        }
        self.check_limits()
    }

    fn check_limits(&self) -> Result<(), Exceeded> {
        let Purpose::Record(limits) = self.purpose else {
            return Ok(());
        };

        let entries_max = limits
            .files
            .saturating_mul(ENTRIES_PER_FILE)
            .max(ENTRIES_MIN);
        if self.found.files.len() > limits.files || self.entry_count > entries_max {
            Err(Exceeded::Files(limits.files))
        } else if self.stored_bytes > limits.stored_bytes {
            Err(Exceeded::StoredBytes(limits.stored_bytes))
        } else {
            Ok(())
        }
    }

    fn add_unreadable(&mut self, path: PathBuf, error: io::Error) {
        if !has_vanished(&error) {
            self.found.unreadable.push((path, error));
        }
    }
}

pub fn has_vanished(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
}

fn is_git_or_state_dir(name: &OsStr) -> bool {
    name == GIT_DIR || name == STATE_DIR
}

fn is_generated(name: &OsStr) -> bool {
    GENERATED_NAMES.iter().any(|generated| name == *generated)
}

impl<'a> Scope<'a> {
    fn new(base: &'a Path, checkout: Option<&'a Checkout>) -> Self {
        let rules = checkout
            .iter()
            .flat_map(|checkout| &checkout.outer_ignore_files)
            .map(|file| IgnoreFile::new(&file.base, &file.path))
            .collect();
        Scope {
            base,
            checkout,
            rules,
        }
    }

    /// The checkout, and `path` relative to the directory of that checkout. None outside git.
    fn locate<'p>(&self, path: &'p Path) -> Option<(&'a Checkout, &'p Path)> {
        Some((self.checkout?, path.strip_prefix(self.base).ok()?))
    }

    /// Whether the index has this entry with the same type: a directory as a submodule, and
    /// anything else as a file.
    fn is_in_index(&self, path: &Path, kind: FileType) -> bool {
        self.locate(path).is_some_and(|(checkout, path)| {
            checkout.tracked.contains(path) && checkout.submodules.contains(path) == kind.is_dir()
        })
    }

    fn tracks_below(&self, directory: &Path) -> bool {
        self.locate(directory).is_some_and(|(checkout, directory)| {
            let mut tracked = checkout.tracked.iter();
            tracked.any(|path| path != directory && path.starts_with(directory))
        })
    }

    fn ignores(&mut self, location: &Path, kind: FileType) -> bool {
        // As in git, the innermost file with a matching rule decides.
        let mut innermost_first = self.rules.iter_mut().rev();
        innermost_first
            .find_map(|file| file.ignores(location, kind))
            .unwrap_or(false)
    }

    /// An upload asks libgit2 in addition to [`Self::ignores`], which can miss an ignored file: it
    /// does not know `core.ignoreCase`, and stops reading rules at a line that is not UTF-8.
    fn libgit2_ignores(&self, path: &Path) -> bool {
        self.locate(path)
            .is_some_and(|(checkout, path)| checkout.may_ignore(path))
    }
}

impl IgnoreFile {
    fn new(directory: &Path, path: &Path) -> Self {
        IgnoreFile {
            directory: directory.to_owned(),
            path: path.to_owned(),
            compiled: None,
        }
    }

    /// Whether the path is ignored; None if no rule matches it.
    fn ignores(&mut self, location: &Path, kind: FileType) -> Option<bool> {
        let rules = self.compiled.get_or_insert_with(|| {
            let mut builder = GitignoreBuilder::new(&self.directory);
            // Opening a named pipe would block. Like git, this skips malformed rules.
            if self.path.is_file() {
                builder.add(&self.path);
            }
            builder.build().unwrap_or_else(|_| Gitignore::empty())
        });
        let matched = rules.matched(location, kind.is_dir());
        (!matched.is_none()).then(|| matched.is_ignore())
    }
}
