//! Checkpoints: when `$DAGMAR_CHECKPOINT` is restored, saved and discarded.
//!
//! A step writes its progress to that directory, so that its next attempt can continue, on any
//! worker. The directory is saved periodically and after a failure. It is restored only if the
//! step's inputs are the same, and discarded when the step succeeds.

mod directory;
mod snapshot;
mod stored_form;
#[cfg(test)]
mod tests;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use std::{io, thread};

use dagmar_environment::host::error_text::error_text;
use dagmar_environment::host::log_context::trial_span;
use dagmar_environment::task::secrets::mask_text;
use dagmar_storage::checkpoint::{CheckpointOwner, CheckpointVersion};
use dagmar_storage::markers::MarkerDir;
use dagmar_storage::tree::Tree;
use dagmar_supervisor::clock;
use dagmar_supervisor::masks::Masks;
use dagmar_supervisor::sync::lock;
use dagmar_types::error::Error;
use dagmar_types::ids::{Digest, Fence};
use dagmar_types::lease::{Outcome, StartTrial, TrialStatus};
use dagmar_types::{code_identity, large_value};
use tracing::warn;

pub use self::directory::CheckpointDir;
use self::snapshot::{SavedFiles, Snapshot};
use self::stored_form::{Label, Restored};
use super::cache::add_metadata;
use super::workspaces::{Workspaces, is_staging_failure};
use super::{Attempt, Stages, spawn_stage_thread};

const SAVE_INTERVAL: Duration = Duration::from_secs(10);
/// A request to the store is retried while its `is_awaited` flag is true. With this flag, it is
/// tried only once.
static NOT_AWAITED: AtomicBool = AtomicBool::new(false);

/// What the checkpoints of all attempts share.
#[derive(Default)]
pub struct Checkpoints {
    has_thread: AtomicBool,
    /// Tells a coordinator in this process that the step with this lease has a checkpoint.
    announce: OnceLock<Box<dyn Fn(Fence) + Send + Sync>>,
}

impl Checkpoints {
    fn announce(&self, fence: Fence) {
        if let Some(announce) = self.announce.get() {
            announce(fence);
        }
    }
}

impl Stages {
    /// Sets what is called when a running step has a checkpoint. It may block.
    pub fn on_checkpoint(&self, announce: impl Fn(Fence) + Send + Sync + 'static) {
        let checkpoints = &self.workspaces.checkpoints;
        checkpoints.announce.get_or_init(|| Box::new(announce));
    }

    /// The checkpoint with which a prepared trial will start.
    pub fn restored_checkpoint(&self, fence: Fence) -> Option<Digest> {
        let attempt = self.workspaces.attempts.get(fence)?;
        attempt.checkpoint.restored_root()
    }

    /// Saves what a trial of an interrupted process has left in its checkpoint directory.
    pub fn salvage_checkpoint(&self, start: &StartTrial) {
        let attempt = self.workspaces.attempts.register(start);
        attempt.checkpoint.adopt();
        self.workspaces.save_interrupted_checkpoint(start.fence);
    }
}

impl Workspaces {
    /// Whether a trial has to look for a checkpoint before it starts. This makes no request.
    pub(super) fn may_have_checkpoint(&self, start: &StartTrial) -> bool {
        if self.remote.is_some() {
            return start.may_have_checkpoint;
        }
        MarkerDir::next_to(&self.blobs).has_directory(&owner_of(start).marker_directory())
    }

    /// Unpacks the checkpoint of an earlier attempt. Discards it if the step's inputs have changed,
    /// or if it is damaged.
    pub(super) fn restore_checkpoint(&self, start: &StartTrial) -> Result<(), Error> {
        let Some(root) = self.current_checkpoint(start)? else {
            return Ok(());
        };
        let attempt = self.attempts.register(start);
        match self.unpack_checkpoint(start, root) {
            Ok(Some(mut restored)) => {
                // In a run that `dagmar send` has moved here, the origin is a fence of another
                // engine. If it were greater than our fences, attempts would not continue each
                // other's metrics.
                restored.origin = restored.origin.min(start.fence);
                attempt.checkpoint.set_restored(root, restored);
                self.checkpoints.announce(start.fence);
                return Ok(());
            }
            // The other ranks leave the discarding to rank 0.
            Ok(None) if !start.gives_result() => return Ok(()),
            Ok(None) => {}
            Err(error) if is_staging_failure(&error) => return Err(error),
            // A late save of the previous attempt has replaced the checkpoint while it was
            // unpacked, and freed its blobs. Restore the new one.
            Err(_) if self.current_checkpoint(start)? != Some(root) => {
                return self.restore_checkpoint(start);
            }
            // Another rank may have restored it. A staging failure makes all of them start again.
            Err(error) if start.rank.is_some() => {
                self.discard_checkpoint(start, &NOT_AWAITED)?;
                let cause = io::Error::other(error.to_string());
                return Err(Error::storage("restore", attempt.checkpoint.path(), &cause));
            }
            Err(error) => warn!("cannot restore the checkpoint; starting without it: {error}"),
        }
        self.discard_checkpoint(start, &NOT_AWAITED)
    }

    /// None if the checkpoint was made from other inputs, or a retry has discarded it.
    fn unpack_checkpoint(
        &self,
        start: &StartTrial,
        root: Digest,
    ) -> Result<Option<Restored>, Error> {
        if start.outdated_checkpoint == Some(root) {
            return Ok(None);
        }

        let tree = Tree::load_root(self, root)?;
        let label = Label::of_tree(owner_of(start), &tree, root)?;
        if label.inputs != hash_inputs(start) {
            return Ok(None);
        }

        let staging = self.attempts.temporary_dir()?;
        let restored = Restored::unpack(self, &tree, label, staging)?;
        // The cluster's store has these blobs, and no other step uses them, so free the disk.
        if self.remote.is_some() {
            let mut copies = Vec::from_iter(tree.content_blobs());
            copies.push(root);
            self.store()?.remove(&copies)?;
        }
        Ok(Some(restored))
    }

    /// Discards the checkpoint of a step that has taken its result from the cache.
    pub(super) fn discard_unneeded_checkpoint(&self, start: &StartTrial) {
        if self.may_have_checkpoint(start)
            && let Err(error) = self.discard_checkpoint(start, &NOT_AWAITED)
        {
            warn!("cannot discard the checkpoint: {error}");
        }
    }

    /// Discards the checkpoint of an attempt that has succeeded, and saves that of any other.
    pub(super) fn finish_checkpoint(
        &self,
        outcome: &mut Outcome,
        masks: Option<&Masks>,
        is_awaited: &AtomicBool,
    ) {
        let Some(attempt) = self.attempts.get(outcome.fence) else {
            return;
        };
        // This waits for a periodic save, and prevents further ones.
        let Some(mut saved) = lock(&attempt.checkpoint.saved).take() else {
            return;
        };

        if let Some(origin) = attempt.checkpoint.origin() {
            add_metadata(outcome, |metadata| {
                let kind = code_identity::CHECKPOINT.to_owned();
                metadata
                    .code_identities
                    .insert(kind, format!("lease {origin}"));
            });
        }

        let has_succeeded = outcome.status == TrialStatus::Succeeded;
        let finished = if !has_succeeded && !attempt.checkpoint.is_empty() {
            self.save_checkpoint(&attempt, &mut saved, is_awaited)
        } else if attempt.checkpoint.may_be_stored() {
            self.discard_checkpoint(&attempt.start, is_awaited)
        } else {
            Ok(())
        };
        let Err(error) = finished else { return };

        let text = mask_text(masks, &error_text("cannot update the checkpoint", &error));
        warn!("{text}");
        if !has_succeeded {
            // The last line remains the step's own error.
            outcome.last_lines = format!("{text}\n{}", outcome.last_lines).into();
        }
    }

    /// Saves the checkpoint of a local attempt that has ended without an outcome. On a cluster, such
    /// an attempt may have lost its lease, and its tenant must not wait for the store.
    pub(super) fn save_interrupted_checkpoint(&self, fence: Fence) {
        if self.remote.is_none()
            && let Some(attempt) = self.attempts.get(fence)
        {
            self.save_if_changed(&attempt);
        }
    }

    fn save_running_checkpoints(&self) {
        for attempt in self.attempts.all() {
            let was_stored = attempt.checkpoint.may_be_stored();
            self.save_if_changed(&attempt);
            if !was_stored && attempt.checkpoint.may_be_stored() {
                self.checkpoints.announce(attempt.start.fence);
            }
        }
    }

    fn save_if_changed(&self, attempt: &Attempt) {
        let checkpoint = &attempt.checkpoint;
        if self.is_detached() || !checkpoint.is_open() || checkpoint.is_empty() {
            return;
        }
        let _span = trial_span(&attempt.start.name).entered();
        if let Some(saved) = &mut *lock(&checkpoint.saved)
            && let Err(error) = self.save_checkpoint(attempt, saved, &NOT_AWAITED)
        {
            warn!("cannot save the checkpoint: {error}");
        }
    }

    fn save_checkpoint(
        &self,
        attempt: &Attempt,
        saved: &mut SavedFiles,
        is_awaited: &AtomicBool,
    ) -> Result<(), Error> {
        let start = &attempt.start;
        let checkpoint = &attempt.checkpoint;
        let label = Label {
            owner: owner_of(start),
            inputs: hash_inputs(start),
            origin: checkpoint.origin().unwrap_or(start.fence),
        };
        // Noted before the save, so that a daemon that takes over after a crash knows that there
        // may be a checkpoint to discard.
        checkpoint.note_stored()?;
        let Some(snapshot) = Snapshot::take(self, checkpoint.path(), label, saved)? else {
            return Ok(());
        };
        // The directory may belong to the next attempt by now.
        if !checkpoint.is_open() {
            return Ok(());
        }

        // Forget the saved files until the commit has succeeded. After an error it is unknown which
        // checkpoint is current, so the next save must not rely on the blobs of either.
        let previous = std::mem::take(saved);
        let written = snapshot.writer.commit()?;
        // Surplus blobs are from passes of the snapshot that had to start over.
        let (needed, surplus): (Vec<Digest>, Vec<Digest>) = written
            .iter()
            .partition(|blob| snapshot.files.blobs.contains(blob));
        let mut new = needed.clone();
        new.retain(|blob| !previous.blobs.contains(blob));
        let committed = self
            .upload(start.fence, &new, is_awaited)
            .and_then(|()| self.replace_checkpoint(start, Some(snapshot.root), is_awaited));
        // On a cluster, the local blobs served only for the upload, whether or not it succeeded.
        if self.remote.is_some() {
            self.store()?.remove(&needed)?;
        }
        committed?;
        self.store()?.remove(&surplus)?;

        // A late commit of an earlier attempt may have freed blobs on which this one has relied. From
        // now on it cannot, because this checkpoint has a higher version.
        if !previous.is_own && self.has_lost_blobs(start.fence, &snapshot.files, is_awaited)? {
            saved.is_own = true;
            return self.save_checkpoint(attempt, saved, is_awaited);
        }
        *saved = snapshot.files;
        Ok(())
    }

    fn has_lost_blobs(
        &self,
        fence: Fence,
        files: &SavedFiles,
        is_awaited: &AtomicBool,
    ) -> Result<bool, Error> {
        let blobs = Vec::from_iter(files.blobs.iter().copied());
        let Some(remote) = &self.remote else {
            let store = self.store()?;
            return Ok(blobs.iter().any(|blob| !store.contains(*blob)));
        };
        let missing = self.wait_for_store(is_awaited, || remote.pin(fence, &blobs))?;
        Ok(!missing.is_empty())
    }

    fn current_checkpoint(&self, start: &StartTrial) -> Result<Option<Digest>, Error> {
        if !self.may_have_checkpoint(start) {
            return Ok(None);
        }
        match &self.remote {
            Some(remote) => remote.checkpoint(&start.name),
            None => owner_of(start).current(self.store()?),
        }
    }

    fn discard_checkpoint(&self, start: &StartTrial, is_awaited: &AtomicBool) -> Result<(), Error> {
        self.replace_checkpoint(start, None, is_awaited)
    }

    fn replace_checkpoint(
        &self,
        start: &StartTrial,
        root: Option<Digest>,
        is_awaited: &AtomicBool,
    ) -> Result<(), Error> {
        let version = CheckpointVersion {
            fence: start.fence,
            // Unlike a counter, this also grows across restarts of the daemon.
            sequence: clock::boot_us(),
        };
        let Some(remote) = &self.remote else {
            return owner_of(start).replace(self.store()?, version, root);
        };
        self.wait_for_store(is_awaited, || {
            remote.replace_checkpoint(&start.name, version, root)
        })
    }
}

/// Starts the thread that saves checkpoints periodically, unless it runs already.
pub(super) fn start_saving(workspaces: &Arc<Workspaces>) -> io::Result<()> {
    let has_thread = &workspaces.checkpoints.has_thread;
    if !has_thread.load(Ordering::Relaxed) {
        let workspaces = Arc::downgrade(workspaces);
        spawn_stage_thread("checkpoints", move || save_periodically(&workspaces))?;
        has_thread.store(true, Ordering::Relaxed);
    }
    Ok(())
}

fn save_periodically(workspaces: &Weak<Workspaces>) {
    loop {
        thread::sleep(SAVE_INTERVAL);
        let Some(workspaces) = workspaces.upgrade() else {
            return;
        };
        workspaces.save_running_checkpoints();
    }
}

fn owner_of(start: &StartTrial) -> CheckpointOwner {
    CheckpointOwner::new(&start.name.run_id, &start.name.path)
}

/// A hash of the step, its values and its artifacts. Project files do not count, so that a step
/// continues after the bug that crashed it was fixed.
fn hash_inputs(start: &StartTrial) -> Digest {
    let mut environment = start.task.environment.clone();
    // Like project files, Python packages do not count. They can also change when a run moves to a
    // cluster, which selects packages for a pipeline that names none.
    environment.python = None;

    let mut text = format!("{:?}\n{environment:?}\n", start.task.function);
    for (name, value) in start.scope.flatten() {
        let value = large_value::comparable(&value);
        text += &format!("{name}={}\n", value.raw_json());
    }
    for artifact in start.scope.artifacts() {
        text += &format!("{} {}\n", artifact.path(), artifact.hash());
    }
    if let Some(inputs) = start.build_inputs {
        text += &format!("built from {inputs}\n");
    }
    Digest::of(text.as_bytes())
}
