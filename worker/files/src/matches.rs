//! Finds the paths in a step's directory that match a pattern, such as one of `catalog.put`.
//!
//! The step controls this directory. So the search runs with the rights of the step's user, and
//! follows a symbolic link only if it stays inside the directory or leads to one of the step's
//! inputs.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use dagmar_environment::host::run_as;
use dagmar_storage::tree::{Found, Unsupported, Walk, escapes_directory};
use dagmar_types::artifact::PathPattern;
use dagmar_types::error::Error;

/// Directories of Dagmar and git, which wildcards never match.
const EXCLUDED: [&str; 2] = [".dagmar", ".git"];

pub struct Match {
    /// Relative to the directory of the step.
    pub(crate) path: PathBuf,
    pub(crate) found: Found,
}

/// An iterator over matches, in the order of a tree.
///
/// A whole directory keeps its links and empty directories. A wildcard matches only files, since
/// the target of a link need not match.
pub struct Matches<'a> {
    pattern: &'a PathPattern,
    /// The canonical directory of the step.
    root: PathBuf,
    /// Whether a link that cannot be stored is an error instead of being skipped.
    is_strict: bool,
    state: State,
}

enum State {
    Done,
    /// The pattern names a single file, which has not been returned yet.
    File,
    Directory(Box<Walk>),
}

impl<'a> Matches<'a> {
    /// Searches `directory`, and skips the links that cannot be stored.
    pub fn new(pattern: &'a PathPattern, directory: &Path) -> Result<Self, Error> {
        let is_strict = false;
        Matches::following(pattern, directory, is_strict, &[])
    }

    /// Also follows links to the canonical paths in `inputs`, and to anything below them. If
    /// `is_strict`, a link that cannot be stored is an error.
    pub fn following(
        pattern: &'a PathPattern,
        directory: &Path,
        is_strict: bool,
        inputs: &[PathBuf],
    ) -> Result<Self, Error> {
        run_as::impersonate(|| {
            let root = directory
                .canonicalize()
                .map_err(|error| Error::storage("read", directory, &error))?;
            let state = Self::initial_state(pattern, &root, inputs)?;
            Ok(Matches {
                pattern,
                root,
                is_strict,
                state,
            })
        })
    }

    /// Examines the pattern's base, the path before any wildcard: `out` for `out/*.csv`.
    fn initial_state(
        pattern: &PathPattern,
        root: &Path,
        inputs: &[PathBuf],
    ) -> Result<State, Error> {
        let base = Path::new(pattern.base());
        let start = match root.join(base).canonicalize() {
            Err(error)
                if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) =>
            {
                return Ok(State::Done);
            }
            start => start.map_err(|error| Error::storage("read", &root.join(base), &error))?,
        };

        let allowed = [inputs, &[root.to_owned()]].concat();
        let may_follow = move |target: &Path| {
            allowed
                .iter()
                .any(|directory| target.starts_with(directory))
        };
        if !may_follow(&start) {
            return Err(escapes_directory(base));
        }

        if start.is_file() {
            return Ok(if pattern.matches(base) {
                State::File
            } else {
                State::Done
            });
        }

        if !start.is_dir() {
            return Err(Unsupported::Special.error(base));
        }
        let mut walk = Walk::new(&start);

        // A named directory keeps its `.git`, but the project's own repository is never stored.
        let is_named = pattern.is_whole_directory() && start != root;
        walk.excluded = if is_named { &[".dagmar"] } else { &EXCLUDED };
        walk.max_depth = pattern.max_depth();
        walk.may_follow = Box::new(may_follow);
        Ok(State::Directory(Box::new(walk)))
    }

    /// Whether the pattern names a directory that exists. Ask before the iteration.
    pub fn is_directory(&self) -> bool {
        self.pattern.is_whole_directory() && matches!(self.state, State::Directory(_))
    }

    fn advance(&mut self) -> Result<Option<Match>, Error> {
        let base = Path::new(self.pattern.base());
        let walk = match &mut self.state {
            State::Done => return Ok(None),
            State::File => {
                self.state = State::Done;
                return Ok(Some(Match {
                    path: base.to_owned(),
                    found: Found::File,
                }));
            }
            State::Directory(walk) => walk,
        };

        let is_whole_directory = self.pattern.is_whole_directory();
        for found in walk.as_mut() {
            let (path, found) = found?;
            let path = base.join(path);
            if !self.pattern.matches(&path) {
                continue;
            }

            let found = match found {
                Found::Unsupported(Unsupported::Escaping) if self.is_strict => {
                    return Err(escapes_directory(&path));
                }
                Found::Unsupported(reason @ (Unsupported::Dangling | Unsupported::Cyclic))
                    if self.is_strict && is_whole_directory =>
                {
                    return Err(reason.error(&path));
                }
                Found::Unsupported(_) => continue,
                found if is_whole_directory => found,
                // A wildcard matches only files, and takes a link to a file for that file.
                Found::File => Found::File,
                Found::Link(_) if leads_to_inner_file(&self.root, &path) => Found::File,
                Found::Link(_) | Found::EmptyDir => continue,
            };
            return Ok(Some(Match { path, found }));
        }
        Ok(None)
    }
}

impl Iterator for Matches<'_> {
    type Item = Result<Match, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        run_as::impersonate(|| self.advance()).transpose()
    }
}

/// Whether a link resolves to a regular file below `root`.
fn leads_to_inner_file(root: &Path, link: &Path) -> bool {
    let Ok(target) = root.join(link).canonicalize() else {
        return false;
    };
    target.starts_with(root) && fs::metadata(target).is_ok_and(|metadata| metadata.is_file())
}
