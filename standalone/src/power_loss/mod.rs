//! Keeps a power failure from giving a local run a wrong result.
//!
//! The outcome of a step is durable at once, but the files that it wrote in the working tree are
//! not, and a sync for each step would be too slow. So [`BackgroundSync`] syncs from time to time,
//! and records how far the run had come. After a reboot, [`Recovery`] discards the later results,
//! and their steps run again. [`edits`] protects what the user has changed in between, and
//! [`sync_record`] notices inputs that are gone. [`ended_runs`] covers the retry of an ended run.

mod background_sync;
pub(crate) mod edits;
pub(crate) mod ended_runs;
mod sync_record;

use std::path::Path;

pub(crate) use background_sync::{BackgroundSync, sync_everything};
use dagmar_api::{RunAccess as _, new_request_id};
use dagmar_diff::recorded_run::RecordedRun;
use dagmar_environment::host::trial_records;
use dagmar_history::Archive;
use dagmar_interpreter::retry::UnsyncedResults;
use dagmar_runs::RunBackend as _;
use dagmar_runs::engine::live_runs::LiveRuns;
use dagmar_storage::unsynced;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{LogIndex, RunId};
use dagmar_types::step_path::format_step_path;
use sync_record::{SYNCED_FILE, SyncRecord};

use crate::live_directory::LiveRun;
use crate::{StandaloneBackend, checkpoints, interrupted};

/// The file in a live directory that names the boot in which all results of the run were valid.
const BOOT_FILE: &str = "boot";
/// How many of the repeated steps are named to the user.
const NAMED_STEPS_MAX: usize = 5;
/// What Dagmar cannot fully check before it repeats finished steps.
pub(crate) const REPEAT_ASSUMPTION: &str = "this assumes that they are safe to repeat, and that \
    no later step has changed, moved or deleted their input; otherwise start a new run";

/// Whether the host has rebooted since the run in this live directory was last executed.
pub(crate) fn has_rebooted(live_dir: &Path) -> Result<bool, Error> {
    let path = live_dir.join(BOOT_FILE);
    let is_same_boot = unsynced::is_from_this_boot(&path).map_err(|error| {
        Error::new(
            Code::Damaged,
            "cannot tell whether this machine has rebooted during the run",
        )
        .at(path.display().to_string())
        .with_detail(format!("the file {error}"))
        .with_help("delete it to continue as after a reboot, which repeats the last steps")
    })?;
    Ok(!is_same_boot)
}

/// Records that the results of the run can be trusted until the host reboots.
pub(crate) fn note_boot(live_dir: &Path) -> Result<(), Error> {
    let path = live_dir.join(BOOT_FILE);
    unsynced::mark_boot(&path).map_err(|error| Error::storage("write", &path, &error))
}

/// Why an interrupted run is opened again.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RecoveryPurpose {
    Resume,
    Cancel,
}

/// The results that an interrupted run has to discard before it continues.
pub(crate) struct Recovery {
    synced: LogIndex,
    results: UnsyncedResults,
}

impl Recovery {
    /// Finds the results whose files may be lost, or returns None if all are valid. Call it before
    /// the engine of an interrupted run opens. Fails if resuming would overwrite an edit, or if a
    /// repeated step may lack an input.
    pub fn prepare(
        backend: &StandaloneBackend,
        live: &LiveRun,
        purpose: RecoveryPurpose,
    ) -> Result<Option<Recovery>, Error> {
        if !has_rebooted(live.dir())? {
            // The last process may have died between the end of a step with `idempotent: false`
            // and the sync after it. The outcome of that step is recorded once the engine opens.
            // Such a step cannot have started if the worker has never synced its records.
            let records = live.dir().join(trial_records::FILE);
            if !matches!(trial_records::synced_length(&records), Ok(0)) {
                sync_everything();
            }
            return Ok(None);
        }

        let run = live.run();
        let runs = interrupted::open(live.dir())?;
        // The engine reports a submission that has not reached the log.
        if !runs.contains(run) {
            return Ok(None);
        }
        let run_log = runs.run_log(run)?;
        // Steps that run in copies of the project pass files only through the catalog.
        if run_log.record.context.code_snapshot.is_some() {
            return Ok(None);
        }
        let last_sync = SyncRecord::read(live.dir().join(SYNCED_FILE))?;
        let synced = last_sync.index;
        let Some(results) = runs.unsynced_results(run, synced)? else {
            return Ok(None);
        };

        if purpose == RecoveryPurpose::Resume && run_log.record.context.fresh_directory.is_none() {
            let archive = Archive::draft(backend.history()?, run_log)?;
            let recorded = RecordedRun::open(backend, &archive)?;
            last_sync.check_files_exist(backend.project.root(), &recorded, &results.steps)?;
            edits::protect(&backend.project, &recorded, &results.steps)?;
        }
        // These checkpoints may have been computed from results that will now be replaced.
        if let Some(fence) = results.first_later_fence {
            checkpoints::forget_since(&backend.project, run, fence)?;
        }
        Ok(Some(Recovery { synced, results }))
    }

    /// Discards the results, and leaves the run paused. This must be the engine's first command.
    pub fn discard_and_pause(&self, runs: &LiveRuns, run: &RunId) -> Result<(), Error> {
        runs.discard_results_and_pause(run, new_request_id()?, self.synced)
    }

    /// Ends the pause of [`Self::discard_and_pause`].
    pub fn unpause(runs: &LiveRuns, run: &RunId) -> Result<(), Error> {
        match runs.pause(run, new_request_id()?, None) {
            // A cancelled run does not wait for the end of its pause.
            Err(error) if error.code == Code::RunEnded => Ok(()),
            result => result,
        }
    }

    /// Tells the user why finished steps have to run again.
    pub fn explanation(&self) -> String {
        let steps = &self.results.steps;
        let mut names: Vec<String> = steps
            .iter()
            .take(NAMED_STEPS_MAX)
            .map(|path| format_step_path(path))
            .collect();
        if steps.len() > names.len() {
            names.push(format!("and {} more", steps.len() - names.len()));
        }
        format!(
            "this machine rebooted before the files of some finished steps were synced to disk, so \
             they have to run again: {}; {REPEAT_ASSUMPTION}",
            names.join(", ")
        )
    }
}
