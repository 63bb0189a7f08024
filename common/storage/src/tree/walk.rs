//! Lists a directory on disk in the order of a tree.
//!
//! The walk is depth-first, with the names of each directory sorted. What a tree cannot hold, such
//! as a socket, is yielded as [`Found::Unsupported`], and the caller decides whether that is an
//! error.

use std::ffi::{OsStr, OsString};
use std::fs::{self, FileType};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use dagmar_types::data::display_path;
use dagmar_types::error::{Code, Error};
use dagmar_types::limits::TREE_ENTRIES_MAX;

use super::{escapes_directory, stays_inside, too_large};

/// An iterator over paths relative to a directory.
///
/// A relative link that stays inside the directory is reported as a link. Any other link is
/// replaced by what it points to, if that is allowed, so that the tree is self-contained.
pub struct Walk {
    root: PathBuf,
    /// Names that are skipped at every level.
    pub excluded: &'static [&'static str],
    /// Decides by its canonical path whether the target of a link may be read.
    pub may_follow: Box<dyn Fn(&Path) -> bool>,
    /// Deeper paths are skipped.
    pub max_depth: usize,
    has_started: bool,
    /// The directories from the root down to the one that is being listed.
    open_dirs: Vec<OpenDir>,
}

struct OpenDir {
    path: PathBuf,
    /// The entries that were not reported yet, in reverse order.
    entries: Vec<(OsString, FileType)>,
    /// The innermost link at or above `path` that the walk has followed, or else the empty path of
    /// the root. A link in this directory is kept as a link only if it stays below this boundary,
    /// because `..` leads from there to one place on disk and to another in the tree.
    link_boundary: PathBuf,
    /// The canonical path of this directory, if `path` itself is a link. It serves to find cycles.
    link_target: Option<PathBuf>,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Found {
    File,
    Link(PathBuf),
    EmptyDir,
    Unsupported(Unsupported),
}

/// Why a tree cannot hold a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unsupported {
    /// A pipe, a socket or a device.
    Special,
    /// A link that leaves the directory and has no target.
    Dangling,
    /// A link to something that may not be read.
    Escaping,
    /// A link to a directory that contains the link.
    Cyclic,
}

impl Unsupported {
    pub fn error(self, path: &Path) -> Error {
        let (what, help) = match self {
            Unsupported::Escaping => return escapes_directory(path),
            Unsupported::Special => (
                "is a pipe, socket or device, not a regular file",
                "write the data to a regular file",
            ),
            Unsupported::Dangling => ("is a link to a file that does not exist", "remove the link"),
            Unsupported::Cyclic => (
                "is a link to a directory that contains it",
                "remove the link",
            ),
        };
        Error::new(Code::BadProject, format!("`{}` {what}", display_path(path))).with_help(help)
    }
}

impl Walk {
    /// A walk that skips nothing, and follows no link.
    pub fn new(root: &Path) -> Walk {
        let root = root.to_owned();
        Walk {
            root,
            excluded: &[],
            may_follow: Box::new(|_| false),
            max_depth: usize::MAX,
            has_started: false,
            open_dirs: Vec::new(),
        }
    }

    fn advance(&mut self) -> Result<Option<(PathBuf, Found)>, Error> {
        if !self.has_started {
            self.has_started = true;
            // The root itself is never reported, even if it is empty.
            let root = Path::new("");
            self.enter(root, root.to_owned(), None)
                .map_err(|error| self.error(root, &error))?;
        }

        while let Some(parent) = self.open_dirs.last_mut() {
            let Some((name, kind)) = parent.entries.pop() else {
                self.open_dirs.pop();
                continue;
            };
            let path = parent.path.join(name);
            let link_boundary = parent.link_boundary.clone();
            let found = if kind.is_file() {
                Ok(Some(Found::File))
            } else if kind.is_dir() {
                self.enter(&path, link_boundary, None)
            } else if kind.is_symlink() {
                self.visit_link(&path, &link_boundary)
            } else {
                Ok(Some(Found::Unsupported(Unsupported::Special)))
            };

            match found {
                Ok(Some(found)) => return Ok(Some((path, found))),
                Ok(None) => {}
                // It was removed in the meantime.
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) => return Err(self.error(&path, &error)),
            }
        }
        Ok(None)
    }

    fn visit_link(&mut self, path: &Path, link_boundary: &Path) -> io::Result<Option<Found>> {
        let location = self.root.join(path);
        let target = fs::read_link(&location)?;
        if stays_inside(path.strip_prefix(link_boundary).unwrap_or(path), &target) {
            return Ok(Some(Found::Link(target)));
        }

        // The link leaves the directory, so the tree needs a copy of its target instead.
        let unsupported = |reason| Ok(Some(Found::Unsupported(reason)));
        let target = match location.canonicalize() {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                return unsupported(Unsupported::Dangling);
            }
            target => target?,
        };

        if !(self.may_follow)(&target) {
            return unsupported(Unsupported::Escaping);
        }
        let metadata = fs::metadata(&target)?;
        if metadata.is_file() {
            return Ok(Some(Found::File));
        }
        if !metadata.is_dir() {
            return unsupported(Unsupported::Special);
        }

        let parent = location.parent().unwrap_or(&self.root).canonicalize()?;
        // The walk would never end if the link leads to one of its own ancestors, or to a directory
        // that we have already entered through another link on this path.
        if parent.starts_with(&target)
            || self
                .open_dirs
                .iter()
                .any(|dir| dir.link_target.as_ref() == Some(&target))
        {
            return unsupported(Unsupported::Cyclic);
        }
        self.enter(path, path.to_owned(), Some(target))
    }

    /// Makes the entries of a directory the next ones to visit. The directory itself is returned
    /// only if it is empty, because a tree has no entries for other directories.
    fn enter(
        &mut self,
        path: &Path,
        link_boundary: PathBuf,
        link_target: Option<PathBuf>,
    ) -> io::Result<Option<Found>> {
        if self.open_dirs.len() >= self.max_depth {
            return Ok(None);
        }
        let is_excluded = |name: &OsStr| self.excluded.iter().any(|excluded| name == *excluded);
        let mut entries = Vec::new();
        for entry in fs::read_dir(self.root.join(path))? {
            let entry = entry?;
            let name = entry.file_name();
            if !is_excluded(&name) {
                entries.push((name, entry.file_type()?));
            }
            if entries.len() > TREE_ENTRIES_MAX {
                // `Self::error` turns this kind into the error about too many files.
                return Err(ErrorKind::FileTooLarge.into());
            }
        }

        if entries.is_empty() {
            return Ok(Some(Found::EmptyDir));
        }
        entries.sort_unstable_by(|(a, _), (b, _)| b.cmp(a));
        self.open_dirs.push(OpenDir {
            path: path.to_owned(),
            entries,
            link_boundary,
            link_target,
        });
        Ok(None)
    }

    fn error(&self, path: &Path, error: &io::Error) -> Error {
        let path = self.root.join(path);
        if error.kind() == ErrorKind::FileTooLarge {
            too_large().at(display_path(&path))
        } else {
            Error::storage("read", &path, error)
        }
    }
}

impl Iterator for Walk {
    type Item = Result<(PathBuf, Found), Error>;

    fn next(&mut self) -> Option<Self::Item> {
        self.advance().transpose()
    }
}
