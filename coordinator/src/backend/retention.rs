//! Deletion of a cluster's data: blobs, output, backups, and the copies on other hosts.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::ops::Range;
use std::time::{Duration, Instant, SystemTime};

use dagmar_api::RunAccess;
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::{Digest, RunId};
use dagmar_common::record::{RunStatus, RunSummary};
use dagmar_common::time::{Span, WallTime};
use dagmar_coordinator_core::command::Command;
use dagmar_coordinator_core::effect::Reply;
use dagmar_daemon::clock;
use dagmar_daemon::panics::isolated;
use dagmar_runs::remove::{add_footprint, not_ended_error};
use dagmar_runs::{Retention, RunBackend, RunFootprint, gc};
use dagmar_storage::references::References;
use dagmar_storage::{BLOB_RETENTION, BlobSource};

use super::{ARCHIVE_POLL_INTERVAL, ClusterBackend};
use crate::background::archive_mirror::POLL_INTERVAL;
use crate::background::retention;
use crate::background::tombstones::Tombstone;
use crate::pipelines::template;

const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(10);

impl BlobSource for ClusterBackend {
    fn open_blob(&self, blob: Digest) -> Result<File, Error> {
        self.blobs.open_file(blob)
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
        self.history().map(drop)
    }

    fn all_runs(&self) -> Result<Vec<RunSummary>, Error> {
        // Live runs first, so that one that ends in between is found twice rather than missed.
        let live = self.live.list()?;
        Self::merge(live, &self.history()?)
    }

    fn unreadable_runs(&self) -> Result<Vec<String>, Error> {
        Ok(self.history.list()?.damage)
    }

    fn await_archive(&self, run: &RunId) -> Result<bool, Error> {
        let deadline = Instant::now() + ARCHIVE_TIMEOUT;
        while let Some(status) = self.live_status(run)? {
            if status == RunStatus::Running {
                return Err(not_ended_error(run));
            }
            if self.live.handle.quarantine().contains(run) {
                return Ok(false);
            }
            if Instant::now() > deadline {
                return Err(Error::new(Code::Busy, format!("{run} is still being archived"))
                    .with_help("try again in a moment"));
            }
            std::thread::sleep(ARCHIVE_POLL_INTERVAL);
        }
        if self.history.contains(run)? {
            return Ok(true);
        }
        Err(Error::new(Code::NotFound, format!("run {run} not found")).with_help("dagmar ls --all"))
    }

    fn checkpoints_of(&self, run: &RunId) -> Result<Vec<Digest>, Error> {
        self.blobs.all_checkpoints(run)
    }

    fn follow_roots(
        &self,
        removed: &BTreeSet<RunId>,
        references: &mut References<'_>,
    ) -> Result<(), Error> {
        for listing in self.blobs.current_checkpoints(|run| !removed.contains(run)) {
            references.tree(listing)?;
        }
        template::follow_all(&self.live.handle, &self.blobs, references)
    }

    fn has_shared_store(&self) -> bool {
        self.blobs.is_shared()
    }

    fn blobs_older_than(&self, time: SystemTime) -> Result<Vec<Digest>, Error> {
        self.blobs.older_than(time)
    }

    fn delete_unused(&self, blobs: &[Digest], time: WallTime) -> Result<Vec<Digest>, Error> {
        let unused = self.blobs.unused_since(time, blobs.iter().copied());
        self.blobs.remove(&unused).map(|()| unused)
    }

    fn block_submissions(
        &self,
        work: &mut dyn FnMut(u64) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let (_guard, submissions) = self.blobs.lock_for_deletion();
        work(submissions)
    }

    fn begin_removal(
        &self,
        runs: &BTreeSet<RunId>,
        footprint: &mut RunFootprint,
    ) -> Result<(), Error> {
        for run in runs {
            if !self.await_archive(run)? {
                self.discard_quarantined(run, footprint)?;
            }
        }
        self.add_current_checkpoints(runs, footprint)?;
        if let Some((_, ended)) = footprint.period
            && self.mirror.as_ref().is_some_and(|mirror| mirror.has_peers())
        {
            // The other coordinators learn from the archive what to delete, so they need it first.
            while clock::wall().since(ended).0 < 2 * POLL_INTERVAL.as_micros() as u64 {
                std::thread::sleep(ARCHIVE_POLL_INTERVAL);
            }
        }
        self.backups.as_ref().map_or(Ok(()), |backups| backups.replace_all())
    }

    fn finish_removal(
        &self,
        runs: &BTreeSet<RunId>,
        footprint: RunFootprint,
        deleted: &[Digest],
    ) -> Result<(), Error> {
        self.mirror.as_ref().map_or(Ok(()), |mirror| mirror.remove(runs))?;
        self.purge(runs, footprint, deleted)
    }

    fn finish_collection(&self, deleted: &[Digest]) -> Result<(), Error> {
        if deleted.is_empty() {
            return Ok(());
        }
        self.blobs.prune_cache()?;
        let (attempts, blobs) = (BTreeSet::new(), deleted.iter().copied().collect());
        self.output.tombstones.add(&Tombstone { attempts, blobs, since: clock::wall() })
    }
}

impl ClusterBackend {
    /// Whether other coordinators can remove runs, too.
    pub(crate) fn shares_archives(&self) -> bool {
        self.mirror.is_some()
    }

    /// Deletes this coordinator's copies of the runs that other coordinators have removed.
    pub(crate) fn apply_remote_removals(&self) -> Result<(), Error> {
        let Some(mirror) = &self.mirror else { return Ok(()) };
        let runs = mirror.pending_removals()?;
        if runs.is_empty() {
            return Ok(());
        }
        // The other coordinator may have died halfway.
        mirror.delete_from_store(&runs)?;
        let mut footprint = RunFootprint::default();
        runs.iter().try_for_each(|run| add_footprint(self, &self.history, run, &mut footprint))?;
        self.add_current_checkpoints(&runs, &mut footprint)?;
        let mut blobs = footprint.blobs.clone();
        // A quarantined run must not be read. Deleting too many is harmless: these are only copies.
        if self.live.handle.quarantine().is_empty() {
            blobs = gc::unreferenced(self, blobs, &runs)?;
        }
        let blobs = Vec::from_iter(blobs);
        self.blobs.remove_local_copies(&blobs)?;
        self.purge(&runs, footprint, &blobs)?;
        self.history.remove(&runs)
    }

    /// Removes the runs that ended before `horizon`, and returns their number. Their blobs are left
    /// to garbage collection.
    pub(crate) fn expire_runs(&self, horizon: WallTime) -> Result<usize, Error> {
        let live = self.live.handle.read(|state| {
            let runs = state.runs().map(|run| (run.run_id().clone(), run.record().submitted_at));
            runs.collect::<BTreeMap<_, _>>()
        })?;
        let expired = retention::expire(&self.history, &self.output, &live, horizon)?;
        if !expired.is_empty() {
            self.mirror.as_ref().map_or(Ok(()), |mirror| mirror.delete_from_store(&expired))?;
            self.blobs.remove_checkpoints(&expired)?;
        }
        Ok(expired.len())
    }

    /// Deletes old unreferenced blobs, and returns their number.
    pub(crate) fn expire_blobs(&self, now: WallTime) -> Result<usize, Error> {
        // A follower may not have all archives yet, and a quarantined run must not be read.
        let has_all_archives = self.mirror.as_ref().is_none_or(|mirror| mirror.is_complete());
        if !has_all_archives || !self.live.handle.quarantine().is_empty() {
            return Ok(0);
        }
        let old = self.blobs.expired(now)?.into_iter().collect();
        let garbage = Vec::from_iter(gc::unreferenced(self, old, &BTreeSet::new())?);
        let cutoff = WallTime(now.0.saturating_sub_unsigned(Span::from(BLOB_RETENTION).0).max(0));
        gc::sweep(self, &garbage, cutoff).map(|deleted| deleted.len())
    }

    /// Deletes the data of runs from this coordinator, and has the workers do the same.
    fn purge(
        &self,
        runs: &BTreeSet<RunId>,
        footprint: RunFootprint,
        deleted: &[Digest],
    ) -> Result<(), Error> {
        let since = clock::minus_max_skew(footprint.period.unwrap_or_default().0);
        self.output.redact(&footprint.attempts, clock::system(since))?;
        let (attempts, deleted) = (footprint.attempts, deleted.iter().copied().collect());
        self.output.tombstones.add(&Tombstone { attempts, blobs: deleted, since })?;
        self.blobs.prune_cache()?;
        self.blobs.remove_checkpoints(runs)?;
        Ok(self.live.handle.compact_log()?)
    }

    /// Takes an ended run out of the state without archiving it.
    fn discard_quarantined(&self, run: &RunId, footprint: &mut RunFootprint) -> Result<(), Error> {
        let run_logs = isolated(|| Ok((self.live.run_log(run)?, self.live.run_log(run)?)));
        // Before the entries are read: if they crash this process, the run is gone all the same.
        let reply = self.live.handle.propose(Command::Archived { run: run.clone() })?;
        if reply == Reply::Dropped {
            return Err(Error::new(Code::Busy, "another coordinator has become the leader")
                .with_help("try again"));
        }
        let added = run_logs.and_then(|(run_log, second_pass)| {
            isolated(|| footprint.add(run_log, second_pass.entries, self))
        });
        if let Err(error) = added {
            tracing::warn!(%run, "cannot delete the logs and files of the run: {error}");
        }
        Ok(())
    }

    fn add_current_checkpoints(
        &self,
        runs: &BTreeSet<RunId>,
        footprint: &mut RunFootprint,
    ) -> Result<(), Error> {
        footprint.add_trees(self.blobs.current_checkpoints(|run| runs.contains(run)), self)
    }

    /// The status of a run that is in the state. Unlike a query, this also works in quarantine.
    fn live_status(&self, run: &RunId) -> Result<Option<RunStatus>, Error> {
        let run = run.clone();
        Ok(self.live.handle.read(move |state| Some(state.find_run(&run)?.status()))?)
    }
}
