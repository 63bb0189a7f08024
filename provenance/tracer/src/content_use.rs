//! When a step reads and changes the content of a file, which the race detector compares between
//! steps.
//!
//! The tracer keeps a [`ContentUse`] for each file. After the step, the worker turns it into a
//! [`FileUse`].

use std::io::{BufRead, BufReader};
use std::ops::Range;
use std::path::Path;

use dagmar_storage::hash_memo::FileStamp;
use dagmar_storage::regular_file;
use dagmar_storage::trace::{
    BYTECODE_DIR, Content, FileRole, FileUse, TracedPath, UseKind, UseTiming,
};
use dagmar_types::ids::Digest;
use dagmar_types::ignored_paths::database_of_journal;
use dagmar_types::time::WallTime;

use crate::report::{Access, ContentChange, ContentUse, Found, now};

impl ContentUse {
    /// The record of an access, which starts now if it has none.
    pub(crate) fn of(access: &mut Access) -> &mut ContentUse {
        access.content_use.get_or_insert_with(|| {
            Box::new(ContentUse {
                since: now(),
                ..ContentUse::default()
            })
        })
    }

    pub(crate) fn note_read(&mut self, version: FileStamp) {
        self.has_read_since_change = true;
        let earlier = self.last_read.replace(version);
        self.has_read_several_versions |=
            earlier.is_some_and(|earlier| !earlier.equals_except_ctime(version));
    }

    pub(crate) fn note_change(&mut self, change: ContentChange) {
        self.last_change = Some(change);
        self.has_read_since_change = false;
    }

    /// Call it before the step first changes a file, if it discards the content.
    pub(crate) fn note_discard(&mut self, path: &Path) {
        self.has_lost_update = self.last_read.is_some_and(|read| !has_version(path, read));
    }
}

/// Describes the use of a path after the step has ended. `hash` is that of the present file, if it
/// is known. None unless the step has used the content of a regular file. Outside
/// the project, only its changes count.
pub(crate) fn file_use(
    project: &Path,
    path: &Path,
    access: &Access,
    hash: Option<Digest>,
    lifetime: &Range<WallTime>,
) -> Option<(FileUse, UseTiming)> {
    let content_use = access.content_use.as_deref()?;
    if !path.starts_with(project) && !access.is_mutated() {
        return None;
    }
    let traced = TracedPath::within(project, path);
    if is_bookkeeping(traced.as_path()) || !is_regular_file(access) {
        return None;
    }

    let kind = kind_of(path, access, hash)?;
    let last_change = match kind {
        UseKind::Read | UseKind::Query => None,
        _ => content_use.last_change,
    };
    let timing = UseTiming {
        since: content_use.since,
        until: match last_change {
            Some(ContentChange::Removed(at)) => at,
            _ => lifetime.end,
        },
        changed_until: last_change.map(|change| match change {
            ContentChange::InPlace => lifetime.end,
            ContentChange::Renamed { at, .. } | ContentChange::Removed(at) => at,
        }),
        needs_exclusive_use: needs_exclusive_use(kind, access, content_use),
        is_duplicate: match last_change {
            Some(ContentChange::Renamed { replaced, .. }) => {
                replaced.is_some_and(|file| file.is_changed_since(lifetime.start))
            }
            _ => false,
        },
    };
    let is_shared = !traced.is_in_project() || (access.is_mutated() && is_in_cache(project, path));
    let used = FileUse {
        path: traced,
        kind,
        content: content_of(path, access, content_use, hash),
        role: if is_shared {
            FileRole::Shared
        } else {
            FileRole::Project
        },
    };
    Some((used, timing))
}

fn needs_exclusive_use(kind: UseKind, access: &Access, content_use: &ContentUse) -> bool {
    match kind {
        UseKind::Read => content_use.has_read_several_versions,
        UseKind::Write => access.is_read_back && content_use.last_read.is_some(),
        // A read that leads to a further update may have happened under a lock.
        UseKind::Update => {
            content_use.has_lost_update || (access.is_owned() && content_use.has_read_since_change)
        }
        UseKind::Query | UseKind::Append => false,
    }
}

/// Git, Python and databases keep such files beside the user's, and coordinate their use.
fn is_bookkeeping(path: &Path) -> bool {
    let is_internal = |name| name == ".git" || name == BYTECODE_DIR;
    path.iter().any(is_internal) || database_of_journal(path).is_some()
}

/// Many tools mark their caches as <https://bford.info/cachedir> proposes.
fn is_in_cache(project: &Path, file: &Path) -> bool {
    let directories = file.ancestors().skip(1);
    directories
        .take_while(|directory| *directory != project)
        .any(|directory| version_at(&directory.join("CACHEDIR.TAG")).is_some())
}

fn is_regular_file(access: &Access) -> bool {
    let is_other =
        |found: &Found| matches!(found, Found::Directory | Found::Link(_) | Found::Special);
    !is_other(&access.before) && !access.after.as_ref().is_some_and(is_other)
}

/// None if the step has only changed the file's metadata.
fn kind_of(path: &Path, access: &Access, hash: Option<Digest>) -> Option<UseKind> {
    let content_use = access.content_use.as_deref()?;
    let was_read = access.was_read() && content_use.last_read.is_some();
    if access.is_owned() {
        return Some(if was_read {
            UseKind::Update
        } else {
            UseKind::Write
        });
    }
    if content_use.last_change.is_none() {
        return Some(UseKind::Read);
    }

    let has_same_hash = hash.is_some() && hash == access.hash_before;
    let is_untouched =
        matches!(access.before, Found::File { stamp, .. } if has_version(path, stamp));
    match (was_read, has_same_hash || is_untouched) {
        (true, true) => Some(UseKind::Query),
        (true, false) => Some(UseKind::Update),
        (false, true) => None,
        (false, false) => Some(UseKind::Append),
    }
}

fn content_of(
    path: &Path,
    access: &Access,
    content_use: &ContentUse,
    hash: Option<Digest>,
) -> Content {
    let version = match (&access.after, content_use.last_change) {
        (_, Some(ContentChange::Removed(_))) => return Content::Empty,
        (Some(Found::Absent), None) if access.is_removed => return Content::Empty,
        (Some(Found::File { stamp, .. }), _) if access.is_owned() => Some(*stamp),
        (Some(_), Some(_)) => version_at(path),
        _ if content_use.has_read_several_versions => None,
        _ => content_use.last_read,
    };
    match (version, hash) {
        (Some(version), _) if version.size == 0 => Content::Empty,
        (Some(version), Some(hash)) if has_version(path, version) => Content::Hash(hash),
        _ => Content::Unknown,
    }
}

pub(crate) fn version_at(path: &Path) -> Option<FileStamp> {
    match Found::at(path) {
        Found::File { stamp, .. } => Some(stamp),
        _ => None,
    }
}

fn has_version(path: &Path, version: FileStamp) -> bool {
    version_at(path).is_some_and(|present| present.equals_except_ctime(version))
}

/// Whether two paths are regular files with equal bytes.
pub(crate) fn have_same_content(first: &Path, second: &Path) -> bool {
    let sizes = version_at(first).zip(version_at(second));
    sizes.is_some_and(|(first, second)| first.size == second.size)
        && compare_bytes(first, second).unwrap_or(false)
}

fn compare_bytes(first: &Path, second: &Path) -> std::io::Result<bool> {
    let mut first = BufReader::new(regular_file::open(first)?);
    let mut second = BufReader::new(regular_file::open(second)?);
    loop {
        let length = match (first.fill_buf()?, second.fill_buf()?) {
            ([], []) => return Ok(true),
            (ours, theirs) if ours == theirs => ours.len(),
            _ => return Ok(false),
        };
        first.consume(length);
        second.consume(length);
    }
}
