//! The files that match the `catalog_put` of a cached step, divided into its inputs and its outputs.
//!
//! A pattern such as `data/*.csv` also matches files that the step only reads. They are put like
//! the others, but they belong to the cache key, and a cache hit never restores them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use dagmar_common::artifact::{PathPattern, is_artifact_path};
use dagmar_common::data::{FileContent, display_path};
use dagmar_common::error::Error;
use dagmar_common::ids::Digest;
use dagmar_common::lease::StartTrial;
use dagmar_storage::tree::{Found, StoredContents, Tree};
use dagmar_storage::{BlobStore, hash};
use serde::{Deserialize, Serialize};

use super::cache_key::fingerprint;
use super::matches::{Match, Matches};
use crate::untrusted_files;

/// Fingerprints by the name of the file.
pub type Inputs = BTreeMap<String, String>;

/// The role of each file in one cached result.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct FileRoles {
    pub inputs: Inputs,
    written: BTreeMap<String, Written>,
}

#[derive(Clone, Serialize, Deserialize)]
enum Written {
    /// The file was new, or replaced the output of an earlier run.
    Created,
    /// The step may have edited the file in place, so its result only holds for this hash of it.
    Edited { from: String },
    /// The file changed while the step ran, but is not known as its output: a person may have
    /// edited an input. The result does not hold for the new content.
    Changed { from: String },
}

/// The matching files before a step starts.
pub struct FileSnapshot {
    directory: PathBuf,
    is_in_place: bool,
    files: BTreeMap<String, FileState>,
    taken_at: SystemTime,
}

#[derive(Clone, Copy)]
struct FileState {
    content: Digest,
    is_executable: bool,
    /// None for a file that is not on disk yet.
    stamp: Option<Stamp>,
}

/// Inode and modification time. Unlike `ctime`, they survive a `chmod` or a new hard link.
type Stamp = (u64, SystemTime);

impl FileSnapshot {
    pub fn take(start: &StartTrial, directory: PathBuf, is_in_place: bool) -> Result<Self, Error> {
        let (mut files, taken_at) = (BTreeMap::new(), SystemTime::now());
        for pattern in put_patterns(start).iter().filter(|_| directory.is_dir()) {
            for found in Matches::new(pattern, &directory, false)? {
                let Match { path, found: Found::File } = found? else { continue };
                let (name, path) = (display_path(&path), directory.join(path));
                match FileState::read(&path) {
                    Ok(state) => files.insert(name, state),
                    Err(error) if error.kind() == ErrorKind::NotFound => continue,
                    Err(error) => return Err(Error::storage("read", &path, &error)),
                };
            }
        }
        Ok(FileSnapshot { directory, is_in_place, files, taken_at })
    }

    /// Adds the files of earlier steps that a planned run would have restored by now.
    pub fn with_upstream_files(mut self, start: &StartTrial, upstream: &Tree) -> Self {
        let patterns = put_patterns(start);
        for (path, file) in upstream.files() {
            if file.is_available() && patterns.iter().any(|pattern| pattern.matches(path)) {
                let (content, is_executable) = (file.hash, file.is_executable);
                self.files
                    .insert(display_path(path), FileState { content, is_executable, stamp: None });
            }
        }
        self
    }

    /// Classifies the files that the step has put. `previous` has their roles in its last result.
    pub fn roles(
        &self,
        start: &StartTrial,
        [put, upstream]: [&Tree; 2],
        previous: &FileRoles,
        store: &BlobStore,
    ) -> FileRoles {
        let mut roles = FileRoles::default();
        if !self.is_in_place {
            // No earlier run has left anything in a workspace, so all that was there is an input.
            roles.inputs = self.inputs(&roles);
        }
        let (patterns, stored) = (put_patterns(start), StoredContents::new(store));
        for (path, file) in put.files() {
            let name = display_path(path);
            let stamp = fs::metadata(self.directory.join(path)).and_then(|it| stamp_of(&it)).ok();
            let initial = self.files.get(&name);
            let is_untouched = match initial {
                Some(initial) => initial.content == file.hash && initial.stamp == stamp,
                None if patterns.iter().any(|pattern| pattern.matches(&name)) => false,
                // The step named this file while it ran, so the snapshot has missed it.
                None => stamp.is_some_and(|(_, modified)| modified < self.taken_at),
            };
            if is_untouched {
                roles.inputs.insert(name, fingerprint(file.hash, file.is_executable));
                continue;
            }
            let may_be_input = |content: &Digest| {
                *content == file.hash || upstream.get(path).is_some() || !stored.holds(*content)
            };
            let written = match initial.map(|initial| initial.content) {
                Some(from) if !previous.written.contains_key(&name) => {
                    Written::Changed { from: from.to_string() }
                }
                Some(from) if may_be_input(&from) => Written::Edited { from: from.to_string() },
                _ => Written::Created,
            };
            roles.written.insert(name, written);
        }
        roles
    }

    /// The present inputs of a step that writes the same files as in an earlier result.
    pub fn inputs(&self, previous: &FileRoles) -> Inputs {
        let is_output = |name: &str| self.is_in_place && previous.written.contains_key(name);
        let names = self.files.keys().filter(|name| !is_output(name));
        let state = |name: &String| {
            let state = self.state(name)?;
            Some((name.clone(), fingerprint(state.content, state.is_executable)))
        };
        names.chain(previous.inputs.keys()).filter_map(state).collect()
    }

    /// The files that keep a result from being restored in place.
    pub fn conflicts(&self, roles: &FileRoles, put: &Tree, store: &BlobStore) -> Vec<String> {
        if !self.is_in_place {
            return Vec::new();
        }
        let stored = StoredContents::new(store);
        let may_restore = |path: &Path, file: &FileContent| {
            let (name, path) = (display_path(path), self.directory.join(path));
            let current = self.state(&name).map(|state| state.content);
            match (current, roles.written.get(&name)) {
                (Some(current), Some(Written::Changed { from }))
                    if *from != current.to_string() =>
                {
                    false
                }
                (Some(current), _) if current == file.hash => true,
                (_, None) => false,
                (None, _) => fs::symlink_metadata(&path)
                    .is_err_and(|error| error.kind() == ErrorKind::NotFound),
                (Some(current), Some(Written::Edited { from })) if *from != current.to_string() => {
                    false
                }
                (Some(current), _) => !path.is_symlink() && stored.holds(current),
            }
        };
        let blocked = put.files().filter(|(path, file)| !may_restore(path, file));
        let blocked = blocked.map(|(path, _)| display_path(path));
        // A result from a workspace lacks the files of the project, which are put in place.
        let put: BTreeSet<String> = put.files().map(|(path, _)| display_path(path)).collect();
        let is_put = |name: &str| put.contains(name);
        blocked.chain(roles.inputs.keys().filter(|name| !is_put(name)).cloned()).collect()
    }

    /// Whether a file is there with this content already.
    pub fn has(&self, path: &Path, file: &FileContent) -> bool {
        self.state(&display_path(path)).is_some_and(|state| state.content == file.hash)
    }

    pub fn directory(&self) -> &Path {
        &self.directory
    }

    fn state(&self, name: &str) -> Option<FileState> {
        let read =
            || is_artifact_path(name).then(|| FileState::read(&self.directory.join(name)).ok())?;
        self.files.get(name).copied().or_else(read)
    }
}

impl FileState {
    fn read(path: &Path) -> io::Result<FileState> {
        let file = untrusted_files::open(path)?;
        let metadata = file.metadata()?;
        let (is_executable, stamp) = (metadata.mode() & 0o100 != 0, Some(stamp_of(&metadata)?));
        Ok(FileState { content: hash(file)?, is_executable, stamp })
    }
}

fn stamp_of(metadata: &fs::Metadata) -> io::Result<Stamp> {
    Ok((metadata.ino(), metadata.modified()?))
}

fn put_patterns(start: &StartTrial) -> Vec<PathPattern> {
    start.task.catalog.put.iter().filter_map(|text| PathPattern::new(text).ok()).collect()
}
