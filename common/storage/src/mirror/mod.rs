//! Mirrors: plain copies of a run's files, in a directory or a bucket that others also write to.
//!
//! A mirror is the file `RUN.json` or the folder `RUN`. Its manifest, in `.dagmar-copies/` next
//! to it, names the run that owns it and the contents that this run has put at each path. Two rules
//! let an update be repeated, or die at any point:
//!
//! - Content is entered in the manifest before it is written, and stays there until it is gone.
//! - A file is replaced or removed only if the manifest has its present content.
//!
//! A run's uid tells it from other runs with the same ID. `FileCopies` decides what a mirror
//! contains, and calls [`Mirror::update`] when a run has ended.

mod bucket;
mod directory;
mod manifest;
#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::fs::File;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use dagmar_types::collections::{SortedMap, SortedSet};

pub use bucket::{BucketLocation, MirrorBucket};
use dagmar_types::data::{FileContent, display_path};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::Digest;
pub use directory::MirrorDirectory;
use manifest::Manifest;
use object_store::UpdateVersion;

use crate::BlobSource;
use crate::tree::{ContentReader, ContentStream};

/// The end of the name of a step's output in the folder of a run.
pub const STEP_LOG_SUFFIX: &str = ".execution.log";

/// No run id starts with a dot, so this name cannot collide with the folder of a run.
const MANIFESTS_DIR: &str = ".dagmar-copies";
/// How many files are open at a time.
const FILES_PER_WRITE: usize = 64;
/// A batch ends early once its temporary files have this size.
const STAGED_BYTES_PER_WRITE: u64 = 64 << 20;
/// How many times an update is attempted if it conflicts with other writers.
const ATTEMPTS_MAX: u32 = 3;

/// What belongs at a path of a mirror.
#[derive(Clone, Debug)]
pub enum MirrorEntry<'a> {
    Stored(&'a FileContent),
    Local {
        path: PathBuf,
        hash: Digest,
    },
    /// A temporary file that [`Mirror::blobs`] creates when it is opened.
    Staged {
        hash: Digest,
        size: u64,
    },
    Link(&'a Path),
    EmptyDir,
}

impl MirrorEntry<'_> {
    fn hash(&self) -> Digest {
        match self {
            MirrorEntry::Stored(content) => content.hash,
            MirrorEntry::Local { hash, .. } | MirrorEntry::Staged { hash, .. } => *hash,
            MirrorEntry::Link(target) => {
                Digest::of(&[b"\0link\0", target.as_os_str().as_bytes()].concat())
            }
            MirrorEntry::EmptyDir => Digest::of(b"\0directory\0"),
        }
    }

    fn is_executable(&self) -> bool {
        matches!(self, MirrorEntry::Stored(content) if content.is_executable)
    }

    /// None for an entry that is not a file.
    fn open(
        &self,
        reader: &mut ContentReader<'_>,
        blobs: &dyn BlobSource,
    ) -> Result<Option<ContentStream>, Error> {
        let stream = match self {
            MirrorEntry::Stored(content) => reader.stream(content)?,
            MirrorEntry::Local { path, .. } => {
                let file =
                    File::open(path).map_err(|error| Error::storage("read", path, &error))?;
                ContentStream::from_file(file, path)?
            }
            MirrorEntry::Staged { hash, .. } => {
                ContentStream::from_file(blobs.open_blob(*hash)?, Path::new(&hash.to_string()))?
            }
            MirrorEntry::Link(_) | MirrorEntry::EmptyDir => return Ok(None),
        };
        Ok(Some(stream))
    }
}

/// What a store has at a path.
#[derive(Clone, Debug, Default)]
pub struct FoundEntry {
    /// Comparable with the hash of a [`MirrorEntry`]. Zero for a special file, such as a pipe.
    hash: Digest,
    /// None in a bucket, whose objects have no file mode.
    is_executable: Option<bool>,
    /// The version on which an overwrite in a bucket is conditional. None in a directory.
    version: Option<UpdateVersion>,
}

/// An entry on its way to a store.
pub struct MirrorWrite<'a> {
    path: PathBuf,
    entry: &'a MirrorEntry<'a>,
    file: Option<RefCell<ContentStream>>,
    replaces: Option<FoundEntry>,
}

/// A directory or a bucket with mirrors. Paths are relative to it.
///
/// A store either locks out other writers, or fails with [`Code::Busy`] when it meets one.
pub trait MirrorStore {
    /// The manifest at a path, if there is one.
    fn read_manifest(&mut self, path: &Path) -> Result<Option<Vec<u8>>, Error>;

    /// Replaces the manifest that was last read or written at this path.
    fn write_manifest(&mut self, path: &Path, bytes: Vec<u8>) -> Result<(), Error>;

    /// Whether somebody else has changed a manifest since it was read or written.
    fn has_manifest_changed(&mut self, path: &Path) -> Result<bool, Error>;

    /// The names in a folder, which need not exist. None if it has names that cannot be read.
    fn list(&mut self, folder: &Path) -> Result<Option<Vec<String>>, Error>;

    /// Returns one result for each path.
    fn inspect(&mut self, paths: &[PathBuf]) -> Result<Vec<Option<FoundEntry>>, Error>;

    /// Each entry appears whole or not at all.
    fn write(&mut self, writes: &[MirrorWrite<'_>]) -> Result<(), Error>;

    /// Removes entries, and the directories that are then empty.
    fn remove(&mut self, paths: &[PathBuf]) -> Result<(), Error>;

    /// Does nothing in a store without directories.
    fn remove_empty_parents(&mut self, _path: &Path) {}
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MirrorKind {
    /// `RUN.json`. Its only entry has the empty path.
    RunLog,
    /// The folder `RUN`.
    Catalog,
}

/// What the mirror of one generation of a run has to contain.
pub struct Mirror<'a> {
    pub kind: MirrorKind,
    pub run_id: &'a str,
    pub uid: &'a str,
    pub generation: u32,
    pub entries: SortedMap<PathBuf, MirrorEntry<'a>>,
    /// Paths whose content cannot be read now. An earlier copy of it is left alone.
    pub unreadable: Vec<PathBuf>,
    /// Paths that are as in the previous generation, whose content stayed on another machine.
    pub inherited: SortedSet<PathBuf>,
    pub blobs: &'a dyn BlobSource,
}

#[derive(Debug)]
pub struct MirrorOutcome {
    /// The name of the mirror, if the usual one belongs to somebody else.
    pub other_name: Option<PathBuf>,
    /// The paths that were not written, because somebody else's file is there.
    pub blocked: Vec<PathBuf>,
}

/// Where a mirror is in its store.
#[derive(PartialEq, Eq)]
struct Place {
    name: PathBuf,
    manifest: PathBuf,
}

impl Place {
    fn new(kind: MirrorKind, stem: &str) -> Place {
        let manifests = Path::new(MANIFESTS_DIR);
        match kind {
            MirrorKind::RunLog => Place {
                name: format!("{stem}.json").into(),
                manifest: manifests.join(format!("{stem}.run-log")),
            },
            MirrorKind::Catalog => Place {
                name: stem.into(),
                manifest: manifests.join(format!("{stem}.catalog")),
            },
        }
    }

    fn path_of(&self, entry: &Path) -> PathBuf {
        // `join` would add a slash for the empty path.
        self.name.iter().chain(entry).collect()
    }

    fn paths_of<'p>(&self, entries: impl IntoIterator<Item = &'p PathBuf>) -> Vec<PathBuf> {
        let paths = entries.into_iter().map(|entry| self.path_of(entry));
        paths.collect()
    }
}

impl Mirror<'_> {
    /// Makes the mirror in a store equal to this one, unless it has a later generation.
    pub fn update(&self, store: &mut dyn MirrorStore) -> Result<MirrorOutcome, Error> {
        for _ in 1..ATTEMPTS_MAX {
            match self.try_update(store) {
                Err(error) if error.code == Code::Busy => {}
                result => return result,
            }
        }
        self.try_update(store)
    }

    fn try_update(&self, store: &mut dyn MirrorStore) -> Result<MirrorOutcome, Error> {
        let (place, manifest) = self.find_place(store)?;
        let is_usual = place == Place::new(self.kind, self.run_id);
        let mut outcome = MirrorOutcome {
            other_name: (!is_usual).then(|| place.name.clone()),
            blocked: Vec::new(),
        };
        if manifest.generation <= self.generation {
            let update = Update {
                mirror: self,
                store,
                place,
                manifest,
            };
            outcome.blocked = update.run()?;
        }
        Ok(outcome)
    }

    /// Chooses the name of this run's mirror, and returns it with its manifest.
    ///
    /// Runs of different projects can have the same id, such as `nightly`. The first of them gets
    /// the usual name `nightly`, and each other one gets the unique name `nightly~UID`.
    fn find_place(&self, store: &mut dyn MirrorStore) -> Result<(Place, Manifest), Error> {
        // No run id has a tilde. A run stays here even if the usual name becomes free.
        let unique = Place::new(self.kind, &format!("{}~{}", self.run_id, self.uid));
        if let Some(manifest) = Manifest::read(store, &unique.manifest)? {
            return Ok((unique, manifest));
        }

        let usual = Place::new(self.kind, self.run_id);
        let is_free = match Manifest::read(store, &usual.manifest)? {
            Some(manifest) if manifest.run_uid == self.uid => return Ok((usual, manifest)),
            // Another run owns the name, until somebody deletes its files. If its mirror is
            // incomplete, the files may be absent only because it has not written them yet.
            Some(other) => other.is_complete && self.is_vacant(store, &usual)?,
            // No run owns the name, but a user may have created a folder with it.
            None => self.is_vacant(store, &usual)? || self.can_share_folder(store, &usual)?,
        };
        let place = if is_free { usual } else { unique };
        Ok((place, Manifest::new(self.uid)))
    }

    fn is_vacant(&self, store: &mut dyn MirrorStore, place: &Place) -> Result<bool, Error> {
        let found = store.inspect(std::slice::from_ref(&place.name))?;
        let mut found = found.iter().flatten();
        if self.kind == MirrorKind::RunLog {
            return Ok(found.next().is_none());
        }
        let is_folder = found.all(|found| found.hash == MirrorEntry::EmptyDir.hash());
        Ok(is_folder && store.list(&place.name)? == Some(Vec::new()))
    }

    /// Whether this run can add its files to an existing folder that has no manifest. The folder
    /// must not hold the copy of another run, nor a file at a path that this run needs.
    fn can_share_folder(&self, store: &mut dyn MirrorStore, place: &Place) -> Result<bool, Error> {
        let names = store.list(&place.name)?.unwrap_or_default();
        // Magnus writes step logs, but no manifests.
        let has_run = names.iter().any(|name| name.ends_with(STEP_LOG_SUFFIX));
        if self.kind == MirrorKind::RunLog || names.is_empty() || has_run {
            return Ok(false);
        }
        let found = store.inspect(&place.paths_of(self.entries.keys()))?;
        Ok(found.iter().all(Option::is_none))
    }
}

/// One attempt to update a mirror whose place is known.
struct Update<'a> {
    mirror: &'a Mirror<'a>,
    store: &'a mut dyn MirrorStore,
    place: Place,
    manifest: Manifest,
}

/// The difference between a mirror and its store.
#[derive(Default)]
struct Plan<'a> {
    writes: Vec<MirrorWrite<'a>>,
    blocked: Vec<PathBuf>,
}

impl<'a> Update<'a> {
    /// Carries out the update. Returns the paths at which somebody else's file is in the way.
    fn run(mut self) -> Result<Vec<PathBuf>, Error> {
        let has_missed_generation = self.mirror.generation - self.manifest.generation > 1;
        self.manifest.generation = self.mirror.generation;
        self.manifest.is_complete = false;

        // Remove first, because a file may have become a directory.
        self.remove_outdated(has_missed_generation)?;
        let Plan { writes, blocked } = self.plan()?;
        // Save the manifest before the files. Otherwise, after a crash between the two, the next
        // update would take the new files for somebody else's.
        if !writes.is_empty() {
            self.save_manifest()?;
            self.write(writes)?;
        }

        // The contents that were replaced are gone now.
        for (path, entry) in &self.mirror.entries {
            self.manifest.keep_only(path, entry.hash());
        }
        self.manifest.is_complete = blocked.is_empty() && self.mirror.unreadable.is_empty();
        self.save_manifest()?;
        Ok(blocked)
    }

    fn save_manifest(&mut self) -> Result<(), Error> {
        let bytes = self.manifest.encode()?;
        self.store.write_manifest(&self.place.manifest, bytes)
    }

    /// Removes the files that an earlier generation wrote and this one does not have.
    fn remove_outdated(&mut self, has_missed_generation: bool) -> Result<(), Error> {
        let mut outdated: Vec<PathBuf> = self.manifest.files.keys().cloned().collect();
        outdated.retain(|path| {
            !self.mirror.entries.contains_key(path) && !self.mirror.unreadable.contains(path)
        });
        // An inherited file is unchanged since the previous generation, so its copy can stay. But
        // if the store never got that generation, its copy may have an older content.
        if !has_missed_generation {
            outdated.retain(|path| !self.mirror.inherited.contains(path));
        }
        if outdated.is_empty() {
            return Ok(());
        }

        self.save_manifest()?;
        for batch in outdated.chunks(FILES_PER_WRITE) {
            let found = self.store.inspect(&self.place.paths_of(batch))?;
            let mut own = Vec::new();
            for (path, found) in batch.iter().zip(found) {
                match found {
                    Some(found) if self.manifest.has(path, found.hash) => {
                        own.push(self.place.path_of(path));
                    }
                    // Somebody else has replaced the file, so it is theirs now.
                    Some(_) => {}
                    // An update may have died between removing the file and its directories.
                    None => self.store.remove_empty_parents(&self.place.path_of(path)),
                }
                self.manifest.files.remove(path);
            }
            // A changed manifest means that another update is running. It may be for a later
            // generation that has these files again, so they must not be removed now.
            if self.store.has_manifest_changed(&self.place.manifest)? {
                return Err(other_writer_error(&self.place.name));
            }
            self.store.remove(&own)?;
        }
        Ok(())
    }

    /// Finds the entries that have to be written, and enters them in the manifest.
    fn plan(&mut self) -> Result<Plan<'a>, Error> {
        let entries = &self.mirror.entries;
        let found = self.store.inspect(&self.place.paths_of(entries.keys()))?;
        let mut plan = Plan::default();
        for ((path, entry), found) in entries.iter().zip(found) {
            if let Some(found) = &found {
                let is_own = self.manifest.has(path, found.hash);
                let has_wrong_mode = found.is_executable == Some(!entry.is_executable());
                // An equal file of somebody else is accepted with any mode, and stays theirs.
                let must_fix_mode = is_own && has_wrong_mode;
                if found.hash == entry.hash() && !must_fix_mode {
                    continue;
                }
                if !is_own {
                    plan.blocked.push(self.place.path_of(path));
                    continue;
                }
            }
            self.manifest.add(path, entry.hash());
            plan.writes.push(MirrorWrite {
                path: self.place.path_of(path),
                entry,
                file: None,
                replaces: found,
            });
        }
        Ok(plan)
    }

    fn write(&mut self, writes: Vec<MirrorWrite<'_>>) -> Result<(), Error> {
        let mut reader = ContentReader::new(self.mirror.blobs);
        let mut remaining = writes.into_iter().peekable();
        while remaining.peek().is_some() {
            let mut batch = Vec::new();
            let mut staged_bytes = 0;
            for mut write in remaining.by_ref().take(FILES_PER_WRITE) {
                let stream = write.entry.open(&mut reader, self.mirror.blobs)?;
                write.file = stream.map(RefCell::new);
                if let MirrorEntry::Staged { size, .. } = write.entry {
                    staged_bytes += *size;
                }
                batch.push(write);
                if staged_bytes >= STAGED_BYTES_PER_WRITE {
                    break;
                }
            }

            let written = self.store.write(&batch);
            if written
                .as_ref()
                .is_err_and(|error| error.code != Code::Busy)
            {
                return written;
            }
            // A write that met another writer may still have stored a part of the batch.
            if self.store.has_manifest_changed(&self.place.manifest)? {
                self.remove_stray_files(&batch)?;
                return Err(other_writer_error(&self.place.name));
            }
            written?;
        }
        Ok(())
    }

    /// Removes the files of `batch` that the current manifest does not list. A former leader may
    /// still be writing an old generation after the new leader has removed that generation's files.
    /// No later update would remove them, because they would look like somebody else's files.
    fn remove_stray_files(&mut self, batch: &[MirrorWrite<'_>]) -> Result<(), Error> {
        let Some(current) = Manifest::read(self.store, &self.place.manifest)? else {
            return Ok(());
        };
        let paths: Vec<_> = batch.iter().map(|write| write.path.clone()).collect();
        let mut strays = Vec::new();
        for (write, found) in batch.iter().zip(self.store.inspect(&paths)?) {
            let entry = write.path.strip_prefix(&self.place.name);
            let is_listed = entry.is_ok_and(|entry| current.files.contains_key(entry));
            if !is_listed && found.is_some_and(|found| found.hash == write.entry.hash()) {
                strays.push(write.path.clone());
            }
        }
        self.store.remove(&strays)
    }
}

fn other_writer_error(path: &Path) -> Error {
    let message = format!("another process is writing `{}`", display_path(path));
    Error::new(Code::Busy, message)
}
