//! Manages the directory `$DAGMAR_CHECKPOINT` of one attempt, in which a step saves its progress.
//!
//! All attempts of a step get the same path, because training libraries write it into their files.
//! An attempt opens the directory before its process starts, and closes it to free the path.
//!
//! A small note file beside the directory tells a restarted daemon that the store may have a
//! checkpoint of the step. It holds the [origin](CheckpointDir::origin), or is empty if there is
//! none.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, OnceLock};
use std::{fs, io};

use dagmar_environment::host::remove_dir::remove_all;
use dagmar_environment::host::untrusted_files;
use dagmar_storage::files;
use dagmar_supervisor::sync::lock;
use dagmar_types::error::Error;
use dagmar_types::ids::{Digest, Fence};
use dagmar_types::lease::StartTrial;

use super::snapshot::SavedFiles;
use super::stored_form::Restored;
use crate::attempts::AttemptTable;

const PREFIX: &str = "checkpoint-";

pub struct CheckpointDir {
    path: PathBuf,
    /// Whether the directory at `path` belongs to this attempt.
    is_open: AtomicBool,
    /// Whether the store may have a checkpoint of the step. Set once the note exists.
    may_be_stored: AtomicBool,
    /// Set if the attempt has ended without using the directory.
    is_unused: AtomicBool,
    origin: OnceLock<Fence>,
    /// The stored tree from which this attempt continues.
    restored_root: OnceLock<Digest>,
    /// An unpacked checkpoint, which is moved to `path` when the attempt starts.
    restored: Mutex<Option<Restored>>,
    /// What the stored checkpoint holds. Locked during a save, and None once the attempt has
    /// finished, which prevents further saves. Always None for a rank other than 0.
    pub(super) saved: Mutex<Option<SavedFiles>>,
}

impl CheckpointDir {
    pub fn new(parent: &Path, start: &StartTrial) -> CheckpointDir {
        let mut step = format!("{}/{}", start.name.run_id, start.name.path);
        // Each rank has a copy of its own, as it would on a cluster.
        if let Some(rank) = start.local_rank().filter(|rank| rank.index > 0) {
            step += &format!(" rank {}", rank.index);
        }
        CheckpointDir {
            path: parent.join(format!("{PREFIX}{:.24}", Digest::of(step.as_bytes()))),
            is_open: AtomicBool::new(false),
            may_be_stored: AtomicBool::new(false),
            is_unused: AtomicBool::new(false),
            origin: OnceLock::new(),
            restored_root: OnceLock::new(),
            restored: Mutex::default(),
            saved: Mutex::new(start.gives_result().then(SavedFiles::default)),
        }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// If this attempt has restored a checkpoint: the lease of the attempt that began the work.
    pub fn origin(&self) -> Option<Fence> {
        self.origin.get().copied()
    }

    /// Whether there is something to save or to discard. Call it after the end of the process. If
    /// there is nothing, this also marks the directory as one that `close_checkpoint` can recycle.
    pub fn needs_finishing(&self) -> bool {
        let is_unused = self.is_empty() && !self.may_be_stored();
        self.is_unused.store(is_unused, Ordering::Relaxed);
        !is_unused
    }

    /// Takes over the directory from an earlier daemon.
    pub fn adopt(&self) {
        if let Ok(note) = untrusted_files::read_own(&self.note_path()) {
            self.may_be_stored.store(true, Ordering::SeqCst);
            if let Ok(origin) = note.parse() {
                self.origin.get_or_init(|| Fence(origin));
            }
        }
        self.is_open.store(true, Ordering::SeqCst);
    }

    pub(super) fn is_open(&self) -> bool {
        self.is_open.load(Ordering::SeqCst)
    }

    pub(super) fn may_be_stored(&self) -> bool {
        self.may_be_stored.load(Ordering::SeqCst)
    }

    pub(super) fn is_empty(&self) -> bool {
        match fs::read_dir(&self.path) {
            Ok(mut entries) => entries.next().is_none(),
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        }
    }

    pub(super) fn restored_root(&self) -> Option<Digest> {
        self.restored_root.get().copied()
    }

    pub(super) fn set_restored(&self, root: Digest, mut restored: Restored) {
        self.restored_root.get_or_init(|| root);
        self.origin.get_or_init(|| restored.origin);
        if let Some(saved) = &mut *lock(&self.saved) {
            *saved = std::mem::take(&mut restored.files);
        }
        *lock(&self.restored) = Some(restored);
    }

    /// Records that the step may have a stored checkpoint, also for the next daemon.
    pub(super) fn note_stored(&self) -> Result<(), Error> {
        if !self.may_be_stored() {
            let origin = self.origin().map(|fence| fence.to_string());
            files::replace_unsynced(&self.note_path(), origin.unwrap_or_default().as_bytes())?;
            self.may_be_stored.store(true, Ordering::SeqCst);
        }
        Ok(())
    }

    fn note_path(&self) -> PathBuf {
        self.path.with_extension("note")
    }
}

impl AttemptTable {
    /// Creates the checkpoint directory of an attempt that is about to start.
    pub(crate) fn open_checkpoint(&self, checkpoint: &CheckpointDir) -> io::Result<()> {
        if checkpoint.is_open() {
            return Ok(());
        }
        if checkpoint.path.symlink_metadata().is_ok() {
            if self.has_open_checkpoint(&checkpoint.path) {
                return Err(io::Error::other(
                    "an earlier attempt of the step is still running",
                ));
            }
            // A process that outlived its attempt has made the directory again.
            remove_all(&checkpoint.path)?;
        }

        match lock(&checkpoint.restored).take() {
            Some(restored) => {
                checkpoint.note_stored().map_err(io::Error::other)?;
                fs::rename(&restored.directory, &checkpoint.path)?;
            }
            None => self.create_private_dir(&checkpoint.path)?,
        }
        checkpoint.is_open.store(true, Ordering::SeqCst);
        Ok(())
    }

    /// Frees the path for the next attempt. Returns what is left to remove.
    pub(crate) fn close_checkpoint(&self, checkpoint: &CheckpointDir) -> Option<PathBuf> {
        if checkpoint.may_be_stored() {
            // The next daemon removes a note that stays.
            let _ = fs::remove_file(checkpoint.note_path());
        }
        if !checkpoint.is_open.swap(false, Ordering::SeqCst) {
            return None;
        }
        if checkpoint.is_unused.load(Ordering::Relaxed) && self.recycle(&checkpoint.path) {
            return None;
        }
        self.move_aside(&checkpoint.path)
    }

    /// Whether a path is the checkpoint directory, or its note, of an attempt that no longer runs.
    pub(crate) fn is_stale_checkpoint(&self, path: &Path) -> bool {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        name.starts_with(PREFIX) && !self.has_open_checkpoint(&path.with_extension(""))
    }

    fn has_open_checkpoint(&self, path: &Path) -> bool {
        self.all()
            .iter()
            .any(|attempt| attempt.checkpoint.is_open() && attempt.checkpoint.path == path)
    }
}
