//! Lists the files of a project for a run in place, and gives up as soon as there are too many.
//!
//! Tracked files come from the index of git, and the others from a walk. `git status` would list
//! the same files, but it cannot be stopped.

use std::fs::{self, FileType, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use ignore::gitignore::{Gitignore, GitignoreBuilder};

use crate::git::Checkout;
use crate::in_place_snapshot::SnapshotLimits;
use crate::{Exclusions, STATE_DIR};

/// Never recorded, even if git tracks them.
const SKIPPED_NAMES: [&str; 3] = [".git", "node_modules", "__pycache__"];
/// A directory with one of these is a virtual environment or a cache.
const GENERATED_MARKERS: [&str; 3] = ["pyvenv.cfg", "conda-meta", "CACHEDIR.TAG"];
/// Outside git, the other hidden directories are taken for the state of tools.
const CONFIGURATION_DIR: &str = ".config";
const IGNORE_FILE: &str = ".gitignore";
/// Directories and ignored files take time, too. This many count as one file.
const ENTRIES_PER_FILE: usize = 5;
const ENTRIES_MIN: usize = 10_000;

/// A limit that a project exceeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exceeded {
    Files,
    StoredBytes,
}

pub struct Listing<'a> {
    root: &'a Path,
    exclusions: &'a Exclusions<'a>,
    limits: SnapshotLimits,
    /// Regular files and links, relative to the project.
    pub files: Vec<(PathBuf, Metadata)>,
    pub unreadable: Vec<PathBuf>,
    stored_bytes: u64,
    remaining_entries: usize,
}

/// What applies to the entries of a directory during the walk.
struct Scope<'a> {
    checkout: Option<&'a Checkout>,
    /// Outermost first.
    rules: Vec<IgnoreFile>,
    /// In a home directory, hidden files are private.
    skips_hidden: bool,
}

/// Compiled only when an untracked path needs it.
struct IgnoreFile {
    directory: PathBuf,
    path: PathBuf,
    compiled: Option<Gitignore>,
}

impl<'a> Listing<'a> {
    pub fn new(root: &'a Path, exclusions: &'a Exclusions<'a>, limits: SnapshotLimits) -> Self {
        let remaining_entries = limits
            .files
            .saturating_mul(ENTRIES_PER_FILE)
            .max(ENTRIES_MIN);
        let (files, unreadable) = Default::default();
        Listing {
            root,
            exclusions,
            limits,
            files,
            unreadable,
            stored_bytes: 0,
            remaining_entries,
        }
    }

    pub fn add_tracked(&mut self, checkout: &Checkout) -> Result<(), Exceeded> {
        let is_environment = |path: &&PathBuf| path.ends_with(GENERATED_MARKERS[0]);
        let environments = checkout.tracked.iter().filter(is_environment);
        let environments = environments.filter_map(|marker| marker.parent());
        let environments: Vec<&Path> = environments
            .filter(|directory| *directory != Path::new(""))
            .collect();
        for path in &checkout.tracked {
            let location = self.root.join(path);
            if !path.iter().any(|name| is_skipped(name.as_bytes()))
                && !environments
                    .iter()
                    .any(|environment| path.starts_with(environment))
                && !self.exclusions.contains(&location)
            {
                self.add(path.clone(), fs::symlink_metadata(location))?;
            }
        }
        Ok(())
    }

    /// Adds all other files that are not ignored, or none of them.
    pub fn add_untracked(&mut self, checkout: Option<&Checkout>) -> Result<(), Exceeded> {
        let outer = checkout
            .iter()
            .flat_map(|checkout| &checkout.outer_ignore_files);
        let mut scope = Scope {
            checkout,
            rules: outer
                .map(|(directory, path)| IgnoreFile::new(directory, path))
                .collect(),
            skips_hidden: std::env::home_dir().is_some_and(|home| home.starts_with(self.root)),
        };
        let tracked = self.files.len();
        self.walk(Path::new(""), &mut scope)
            .inspect_err(|_| self.files.truncate(tracked))
    }

    fn walk(&mut self, directory: &Path, scope: &mut Scope<'_>) -> Result<(), Exceeded> {
        let location = self.root.join(directory);
        let is_root = directory == Path::new("");
        let entries = self.read_directory(directory)?;
        let has = |name: &str| entries.iter().any(|(other, _)| other.as_os_str() == name);
        if !is_root && GENERATED_MARKERS.into_iter().any(has) {
            return Ok(());
        }

        // A nested repository has only its own rules.
        let outer_rules = (!is_root && has(".git")).then(|| std::mem::take(&mut scope.rules));
        let depth = scope.rules.len();
        if has(IGNORE_FILE) {
            scope
                .rules
                .push(IgnoreFile::new(&location, &location.join(IGNORE_FILE)));
        }

        for (name, kind) in entries {
            let path = directory.join(&name);
            let location = location.join(&name);
            let is_tracked = scope
                .checkout
                .is_some_and(|checkout| checkout.tracked.contains(&path));

            // A tracked directory is a submodule.
            if is_tracked && !kind.is_dir()
                || scope.skips(&name, kind)
                || scope.ignores(&location, kind)
                || self.exclusions.contains(&location)
            {
                continue;
            }

            if kind.is_dir() {
                self.walk(&path, scope)?;
            } else {
                self.add(path, fs::symlink_metadata(location))?;
            }
        }

        scope.rules.truncate(depth);
        if let Some(rules) = outer_rules {
            scope.rules = rules;
        }
        Ok(())
    }

    fn read_directory(&mut self, directory: &Path) -> Result<Vec<(PathBuf, FileType)>, Exceeded> {
        let entries = match fs::read_dir(self.root.join(directory)) {
            Ok(entries) => entries,
            Err(error) => {
                self.skip(directory.to_owned(), &error);
                return Ok(Vec::new());
            }
        };

        let mut found = Vec::new();
        for entry in entries {
            self.remaining_entries = self
                .remaining_entries
                .checked_sub(1)
                .ok_or(Exceeded::Files)?;
            match entry.and_then(|entry| Ok((PathBuf::from(entry.file_name()), entry.file_type()?)))
            {
                Ok(entry) => found.push(entry),
                Err(error) => self.skip(directory.to_owned(), &error),
            }
        }
        Ok(found)
    }

    fn add(&mut self, path: PathBuf, metadata: io::Result<Metadata>) -> Result<(), Exceeded> {
        match metadata {
            Ok(metadata) if metadata.is_file() || metadata.is_symlink() => {
                if metadata.len() <= self.limits.file_bytes {
                    self.stored_bytes = self.stored_bytes.saturating_add(metadata.len());
                }
                self.files.push((path, metadata));
            }
            Ok(_) => {}
            Err(error) => self.skip(path, &error),
        }
        if self.files.len() > self.limits.files {
            Err(Exceeded::Files)
        } else if self.stored_bytes > self.limits.stored_bytes {
            Err(Exceeded::StoredBytes)
        } else {
            Ok(())
        }
    }

    fn skip(&mut self, path: PathBuf, error: &io::Error) {
        if !has_vanished(error) {
            self.unreadable.push(path);
        }
    }
}

pub fn has_vanished(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
}

fn is_skipped(name: &[u8]) -> bool {
    SKIPPED_NAMES
        .iter()
        .any(|skipped| skipped.as_bytes() == name)
        || name == STATE_DIR.as_bytes()
}

impl Scope<'_> {
    fn skips(&self, name: &Path, kind: FileType) -> bool {
        let name = name.as_os_str().as_bytes();
        let is_tool_state = kind.is_dir()
            && (name.starts_with(STATE_DIR.as_bytes())
                || self.checkout.is_none() && name != CONFIGURATION_DIR.as_bytes());
        is_skipped(name) || name.starts_with(b".") && (self.skips_hidden || is_tool_state)
    }

    fn ignores(&mut self, location: &Path, kind: FileType) -> bool {
        let mut verdicts = self.rules.iter_mut().rev();
        verdicts
            .find_map(|file| file.verdict(location, kind))
            .unwrap_or(false)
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
    fn verdict(&mut self, location: &Path, kind: FileType) -> Option<bool> {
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
