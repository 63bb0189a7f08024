//! Deletion of a cluster's data: blobs, output, backups, and the copies on other hosts.
//!
//! These are the cluster's hooks for `dagmar rm`, garbage collection and `--keep-runs`. A removal
//! is recorded in the shared history with a tombstone: the list of attempts and blobs of which
//! every coordinator and worker must delete its own copies.

use std::any::Any;
use std::fs::File;
use std::ops::Range;
use std::time::{Duration, Instant, SystemTime};

use dagmar_api::RunAccess;
use dagmar_automation::alerts::Recipient;
use dagmar_automation::command::AutomationCommand;
use dagmar_daemon::clock;
use dagmar_daemon::panics::isolated;
use dagmar_history::cluster::worker_logs::tombstones::Tombstone;
use dagmar_history::sweep::{Sweep, UnloggedTree};
use dagmar_pipelines::template;
use dagmar_run_log::RunStatus;
use dagmar_runs::lineage::removed_builds;
use dagmar_runs::remove::not_ended_error;
use dagmar_runs::results::{RegistryStore, protection};
use dagmar_runs::{Retention, RunBackend, RunFootprint, deliveries, gc};
use dagmar_state_machine::command::Command;
use dagmar_storage::references::References;
use dagmar_storage::transfer::ChunkList;
use dagmar_storage::{BLOB_RETENTION, BlobPieces, BlobSource, checkpoint};
use dagmar_types::collections::SortedSet;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{Digest, RunId};
use dagmar_types::time::{Span, WallTime};

use super::{ARCHIVE_POLL_INTERVAL, ClusterBackend};

const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// The most runs that `expire_runs` and `apply_removals` handle in one batch.
const BATCH_RUNS: u32 = 10_000;

impl BlobSource for ClusterBackend {
    fn open_blob(&self, blob: Digest) -> Result<File, Error> {
        self.blobs.open_file(blob)
    }

    fn stream_blob(&self, blob: Digest, size: u64) -> Result<Option<BlobPieces>, Error> {
        self.blobs.stream_blob(blob, size)
    }

    fn open_for_loading(&self, blob: Digest) -> Result<File, Error> {
        self.blobs.open_for_loading(blob)
    }

    fn hold_for_decoding(&self, bytes: usize) -> Result<(), Error> {
        self.blobs.hold_for_decoding(bytes)
    }

    fn read_part(&self, blob: Digest, range: Range<u64>) -> Result<Vec<u8>, Error> {
        self.blobs.read_part(blob, range)
    }

    fn prefetch(&self, blobs: &[Digest]) -> Result<(), Error> {
        self.blobs.prefetch(blobs)
    }
}

impl Retention for ClusterBackend {
    fn blob_sizes(&self, blobs: &[Digest]) -> Result<Vec<(Digest, u64)>, Error> {
        self.blobs.sizes(blobs)
    }

    fn prepare_deletion(&self) -> Result<(), Error> {
        self.history.refresh()
    }

    fn await_archive(&self, run: &RunId) -> Result<bool, Error> {
        let deadline = Instant::now() + ARCHIVE_TIMEOUT;
        while let Some(status) = self.live_status(run)? {
            if status == RunStatus::Running {
                return Err(not_ended_error(run));
            }
            // A quarantined run is not archived, so waiting would only time out.
            if self.live.scoped().is_quarantined(run) {
                return Ok(false);
            }

            if Instant::now() > deadline {
                return Err(
                    Error::new(Code::Busy, format!("{run} is still being archived"))
                        .with_help("try again in a moment"),
                );
            }
            self.history.backlog().flush();
            std::thread::sleep(ARCHIVE_POLL_INTERVAL);
        }

        if !self.history()?.generations(run)?.is_empty() {
            return Ok(true);
        }
        Err(Error::new(Code::NotFound, format!("run {run} not found")).with_help("dagmar ls --all"))
    }

    fn unlogged_trees(&self) -> Result<Vec<UnloggedTree>, Error> {
        self.blobs.unlogged_trees()
    }

    fn follow_roots(
        &self,
        removed: &SortedSet<RunId>,
        references: &mut References<'_>,
    ) -> Result<(), Error> {
        checkpoint::follow(&self.blobs.checkpoints()?, removed, references)?;
        for digest in self.needed_templates()? {
            template::follow(&self.blobs, digest, references)?;
        }
        Ok(())
    }

    fn has_shared_store(&self) -> bool {
        self.blobs.is_shared()
    }

    fn blobs_older_than(&self, time: SystemTime) -> Result<Vec<Digest>, Error> {
        self.blobs.older_than(time)
    }

    fn chunked_files(&self) -> Result<Vec<Digest>, Error> {
        self.blobs.chunked_files()
    }

    fn visit_chunk_lists(
        &self,
        files: &[Digest],
        visit: &mut dyn FnMut(&ChunkList),
    ) -> Result<(), Error> {
        self.blobs.visit_chunk_lists(files, visit)
    }

    fn begin_sweep(&self) -> Result<Box<dyn Sweep + '_>, Error> {
        Ok(Box::new(self.blobs.begin_sweep()?))
    }

    fn delete_later(&self, blobs: &[Digest]) -> Result<bool, Error> {
        self.blobs.delete_later(blobs)?;
        Ok(true)
    }

    fn pause_deletions(&self) -> Result<Box<dyn Any>, Error> {
        Ok(Box::new(self.blobs.pause_deletions()?))
    }

    fn begin_removal(
        &self,
        runs: &SortedSet<RunId>,
        footprint: &mut RunFootprint,
    ) -> Result<(), Error> {
        for run in runs {
            let is_archived = self.await_archive(run)?;
            if !is_archived {
                self.discard_quarantined(run, footprint)?;
            }
        }
        footprint.blobs.extend(self.blobs.submission_blobs(runs)?);
        self.withdraw_alerts(runs)?;
        // Backups that were taken while these runs were live still contain them.
        if let Some(backups) = &self.backups {
            backups.replace_all()?;
        }
        Ok(())
    }

    fn finish_removal(
        &self,
        runs: &SortedSet<RunId>,
        footprint: RunFootprint,
        deleted: &[Digest],
    ) -> Result<(), Error> {
        let (first_submitted_at, _) = footprint.period.unwrap_or_default();
        let tombstone = Tombstone {
            namespace: self.live.namespace.clone(),
            attempts: footprint.attempts,
            blobs: deleted.iter().copied().collect(),
            since: clock::minus_max_skew(first_submitted_at),
        };

        self.blobs.forget_unlogged_trees(runs)?;
        self.blobs.forget_submission_blobs(runs)?;

        // From here on, the leader and the other coordinators finish the removal if this one dies.
        self.history.remove(runs, tombstone.encode().as_bytes())?;
        self.apply_removals()?;
        self.history.erase(runs)
    }

    fn finish_collection(&self, deleted: &[Digest]) -> Result<(), Error> {
        if deleted.is_empty() {
            return Ok(());
        }
        let attempts = SortedSet::new();
        let blobs = deleted.iter().copied().collect();
        self.output.tombstones.add(&Tombstone {
            namespace: self.live.namespace.clone(),
            attempts,
            blobs,
            since: clock::wall(),
        })?;
        // This comes last, because it needs the store, and any later collection makes up for it.
        self.blobs.prune_cache()
    }
}

impl ClusterBackend {
    /// The versions of pipelines that this cluster, or one restored from its backups, can run.
    fn needed_templates(&self) -> Result<SortedSet<Digest>, Error> {
        // The state comes first: a version that has left it cannot enter a later backup.
        let mut templates = self
            .live
            .scoped()
            .read(|state| state.deployments().templates())?;
        if let Some(backups) = &self.backups {
            templates.extend(backups.templates(&self.live.namespace)?);
        }
        templates.extend(self.backup_files.templates(&self.live.namespace)?);
        Ok(templates)
    }

    /// Whether the index is current, or can be made so.
    pub(crate) fn has_current_history(&self) -> bool {
        self.history.catch_up().is_ok()
    }

    /// Deletes this coordinator's data of the runs that any coordinator has removed, and has the
    /// workers do the same. Repeating this is harmless.
    pub(crate) fn apply_removals(&self) -> Result<(), Error> {
        let index = self.history.index();
        loop {
            let removals = index.pending_removals(BATCH_RUNS)?;
            if removals.is_empty() {
                return Ok(());
            }

            let mut has_purged = false;
            for removal in &removals {
                // Only the first run of a `dagmar rm` carries the tombstone. Expired runs have none.
                let details = self.history.read_body(removal)?;
                let text = details.map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
                if let Some(tombstone) = text.as_deref().and_then(Tombstone::decode) {
                    self.purge(&tombstone)?;
                    has_purged = true;
                }
            }

            // Once per batch, not per removal: a rebuilt index lists every past removal as pending.
            if has_purged {
                self.blobs.prune_cache()?;
                // The Raft log may still hold the parameters and results of the removed runs.
                self.live.handle.compact_log()?;
            }
            index.set_applied(&removals)?;
            index.erase_deleted_rows()?;
        }
    }

    /// Removes the runs that ended before `horizon`, and returns their number. Their blobs are left
    /// to garbage collection.
    pub(crate) fn expire_runs(&self, horizon: WallTime) -> Result<usize, Error> {
        let mut count = 0;
        let mut spared = SortedSet::new();
        while self.history.is_leader() {
            // The runs that stay must not be able to fill the batch.
            let limit = BATCH_RUNS.saturating_add(spared.len() as u32);
            let mut expired = self.history.index().runs().ended_before(horizon, limit)?;
            expired.retain(|run| !spared.contains(run));
            if expired.is_empty() {
                // The record of a removal keeps an older backup file from reviving the run.
                let oldest_backup = self
                    .backup_files
                    .oldest()?
                    .map_or(horizon, clock::minus_max_skew);
                self.history.forget_removals(horizon.min(oldest_backup))?;
                break;
            }

            let removed = self.with_removal_lock(|| self.remove_unless_needed(expired.clone()))?;
            spared.extend(expired.into_iter().filter(|run| !removed.contains(run)));
            count += removed.len();
        }
        self.apply_removals()?;
        Ok(count)
    }

    /// Returns the runs that it has removed.
    fn remove_unless_needed(&self, expired: Vec<RunId>) -> Result<SortedSet<RunId>, Error> {
        let mut runs = SortedSet::from_iter(expired);
        protection::spare(self, &mut runs)?;
        runs = self.without_unfinished(runs)?;
        removed_builds::keep_lineage(self, &runs)?;
        // Reading the archives takes a while, during which somebody may have retried a run.
        runs = self.without_unfinished(runs)?;
        if runs.is_empty() {
            return Ok(runs);
        }

        for warning in deliveries::withdraw(self.ledger_store(), &runs)? {
            tracing::warn!("{warning}");
        }
        self.blobs.forget_unlogged_trees(&runs)?;
        self.blobs.forget_submission_blobs(&runs)?;
        removed_builds::mark_in_pipelines(self, &runs)?;
        let no_tombstone = &[];
        self.history.remove(&runs, no_tombstone)?;
        removed_builds::forget_marks(self, &runs)?;
        Ok(runs)
    }

    /// Leaves out the runs with a pending delivery, and those that are live again: while a run is
    /// retried, the index still lists the archive of its previous generation.
    fn without_unfinished(&self, runs: SortedSet<RunId>) -> Result<SortedSet<RunId>, Error> {
        Ok(self.live.scoped().read(move |state| {
            let undelivered = state.deliveries().pending_runs();
            runs.into_iter()
                .filter(|run| state.find_run(run).is_none())
                .filter(|run| !undelivered.contains(run))
                .collect()
        })?)
    }

    /// Deletes the files that were pinned when their runs were removed.
    pub(crate) fn delete_deferred(&self) -> Result<(), Error> {
        // The search for references would read a quarantined run, which could crash this process.
        if self.live.handle.quarantine().affects(&self.live.namespace) {
            return Ok(());
        }
        self.blobs
            .retry_deferred(|blobs| gc::delete_deferred(self, blobs))
    }

    /// Deletes old unreferenced blobs, and returns their number.
    pub(crate) fn expire_blobs(&self, now: WallTime) -> Result<usize, Error> {
        // Only the leader collects garbage. Finding the references means reading every run, so
        // nothing is collected while a run is quarantined: reading it could crash this process.
        if !self.history.is_leader() || self.live.handle.quarantine().affects(&self.live.namespace)
        {
            return Ok(0);
        }
        self.backup_files.expire(now)?;
        gc::expire(self, now.minus(Span::from(BLOB_RETENTION)))
    }

    /// Deletes this coordinator's copies of the blobs and the output, and keeps the tombstone for
    /// the workers.
    fn purge(&self, tombstone: &Tombstone) -> Result<(), Error> {
        self.blobs
            .remove_local_copies(&Vec::from_iter(tombstone.blobs.iter().copied()))?;
        self.output
            .tail
            .discard(&tombstone.namespace, &tombstone.attempts);
        self.output.tombstones.add(tombstone)
    }

    /// Takes an ended run out of the state without archiving it.
    fn discard_quarantined(&self, run: &RunId, footprint: &mut RunFootprint) -> Result<(), Error> {
        // `footprint.add` goes over the entries twice, and a run log streams them only once.
        let run_logs = isolated(|| Ok((self.live.run_log(run)?, self.live.run_log(run)?)));
        // Remove the run from the state before iterating over its entries, so that it is gone even
        // if they crash this process.
        let id = run.clone();
        let number = self
            .live
            .scoped()
            .read(move |state| state.find_run(&id).map(|run| run.number()))?;
        // This declares the run archived, which makes the state drop it.
        self.history.commit(Vec::from_iter(number))?;
        let added = run_logs.and_then(|(run_log, second_pass)| {
            isolated(|| footprint.add(run_log, second_pass.entries, self))
        });
        if let Err(error) = added {
            tracing::warn!(%run, "cannot delete the logs and files of the run: {error}");
        }
        Ok(())
    }

    /// Drops the undelivered alerts of these runs, because alerts quote output. Alerts for the
    /// operator stay, or a user could hide a run from the operator by removing it.
    fn withdraw_alerts(&self, runs: &SortedSet<RunId>) -> Result<(), Error> {
        let mut pending = self.live.read(|state| state.alerts().pending_after(0))?;
        pending.retain(|alert| {
            alert.recipient != Recipient::Operator
                && alert.alert.namespace == self.live.namespace
                && alert.alert.run().is_some_and(|run| runs.contains(run))
        });
        let commands = pending.iter().map(|alert| {
            Command::Automation(AutomationCommand::AlertDone {
                number: alert.number,
            })
        });
        self.live.propose_batch(&Vec::from_iter(commands))
    }

    /// The status of a run that is in the state. Unlike a query, this also works in quarantine.
    fn live_status(&self, run: &RunId) -> Result<Option<RunStatus>, Error> {
        let run = run.clone();
        Ok(self
            .live
            .scoped()
            .read(move |state| Some(state.find_run(&run)?.status()))?)
    }
}
