//! The end of a local run: archive, index entry, and removal of the live directory.
//!
//! The process that owns a run keeps its state in `.dagmar/live/RUN`. That directory is removed
//! last, so if the owner crashes after writing the archive, `clean_up` in a later command can
//! finish the job.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use dagmar_api::{CompletedRun, RunLog, RunLogEntries};
use dagmar_history::{Archive, LedgerStore};
use dagmar_run_log::delivery::{DeliveryChange, OwedRun};
use dagmar_run_log::{RunLogEntry, RunSummary};
use dagmar_storage::files;
use dagmar_types::error::Error;
use parking_lot::Mutex;

use crate::live_directory::{self, LiveRun, RunPresence};
use crate::power_loss::ended_runs;
use crate::races::RaceSummary;
use crate::run_sinks::LocalSinks;
use crate::stamp::Stamp;
use crate::{Project, logs, recorded_code, result_registry};

/// Archives an ended run durably. The caller delivers it, and then removes the live directory.
/// `lost_output` is the reason why the worker could not write some output of steps, if any.
pub fn archive(
    project: &Project,
    live: &LiveRun,
    mut run_log: RunLog,
    lost_output: Option<String>,
) -> Result<CompletedRun, Error> {
    // Fail if the live directory was deleted: the archive would refer to logs and blobs that are
    // gone.
    fs::metadata(live.dir()).map_err(|error| Error::storage("read", live.dir(), &error))?;
    recorded_code::apply(live.dir(), &mut run_log.record.context)?;
    let ran_in_place = run_log.record.context.code_snapshot.is_none();
    let graph = run_log.decode_graph()?;

    // The entries are a lazy stream. These values are set while `dagmar_history::write` consumes it.
    let lost_logs = Arc::new(AtomicU64::new(0));
    let has_notes = Arc::new(AtomicBool::new(false));
    let races = Arc::new(Mutex::new(RaceSummary::default()));
    run_log.entries = logs::with_locations(run_log.entries, live.logs(), lost_logs.clone());
    run_log.entries = detect_notes(run_log.entries, has_notes.clone());
    run_log.entries = collect_races(run_log.entries, races.clone());

    // Before the archive, so that no crash leaves an archived run whose deliveries are forgotten.
    if let Some(owed) = OwedRun::of(&run_log.record) {
        project.change_ledger(DeliveryChange::Owe(owed))?;
    }

    let history = project.history();
    let logs_dir = live.logs();
    ended_runs::save_sync_status(project, live.dir(), &run_log.record)?;
    let manifest = dagmar_history::write(&history, run_log, &logs_dir)?;
    tracing::debug!(run = %live.run(), "archived the run");
    copy_own_stamp(project, live)?;

    result_registry::mark_if_stale(project, live.run())?;
    history.add_to_index(&manifest)?;
    ended_runs::start_last_sync(project, &manifest.record);

    let races = races.lock();
    let mut warnings = races.warnings(manifest.record.status);
    let lost_output = lost_output.or_else(|| lost_logs_reason(lost_logs.load(Ordering::Relaxed)));
    if let Some(reason) = lost_output {
        warnings.push(format!("some step logs were lost: {reason}"));
    }
    let has_content =
        |name: &String| fs::metadata(logs_dir.join(name)).is_ok_and(|metadata| metadata.len() > 0);
    Ok(CompletedRun {
        summary: RunSummary::of(&manifest.record, &manifest.pipeline),
        has_output: manifest.logs.iter().any(has_content),
        ran_in_place,
        may_use_cache: graph.has_cached_tasks(),
        may_have_notes: has_notes.load(Ordering::Relaxed),
        warnings,
    })
}

/// Passes the entries on, and sets `has_notes` at a step that has a warning or has continued from a
/// checkpoint.
fn detect_notes(entries: RunLogEntries, has_notes: Arc<AtomicBool>) -> RunLogEntries {
    Box::new(entries.inspect(move |entry| {
        if let Ok(RunLogEntry::Node(step)) = entry
            && (step.has_warning() || step.metadata.has_restored_checkpoint())
        {
            has_notes.store(true, Ordering::Relaxed);
        }
    }))
}

fn collect_races(entries: RunLogEntries, races: Arc<Mutex<RaceSummary>>) -> RunLogEntries {
    Box::new(entries.inspect(move |entry| {
        if let Ok(RunLogEntry::Node(step)) = entry {
            for race in &step.metadata.races {
                races.lock().add(race);
            }
        }
    }))
}

fn lost_logs_reason(attempt_count: u64) -> Option<String> {
    match attempt_count {
        0 => None,
        1 => Some("the run stopped before the log of 1 attempt was written to disk".to_owned()),
        count => Some(format!(
            "the run stopped before the logs of {count} attempts were written to disk"
        )),
    }
}

/// Carries the stamp that marks the user's own run over from the live directory to the archive.
fn copy_own_stamp(project: &Project, live: &LiveRun) -> Result<(), Error> {
    if !Stamp::Own.is_on(live.dir()) {
        return Ok(());
    }
    let directory = project.history().run_directory(live.run())?;
    Stamp::Own.put_on(&directory)?;
    // Make the new stamp durable before the live directory and its stamp are removed.
    files::sync(&directory)
}

pub fn undelivered_warning(reason: impl std::fmt::Display) -> String {
    format!("the run finished, but was not delivered to all destinations: {reason}")
}

/// Finishes the cleanup for crashed owners, which may have died between archiving and removal, or
/// before their run started.
pub fn clean_up(project: &Project) -> Result<(), Error> {
    live_directory::remove_stale(project)?;
    let history = project.history();
    for (run, presence) in live_directory::list(project)? {
        if presence != Ok(RunPresence::Interrupted) {
            continue;
        }

        // A corrupt archive is reported when that run is resumed; it must not block other runs.
        let Ok(Some(archive)) = Archive::newest(&history, &run) else {
            continue;
        };
        let generation = archive.manifest.record.generation;

        // An archive of an earlier generation: the retry was interrupted, and can be resumed.
        if generation < live_directory::generation(project, &run) {
            continue;
        }
        let Some(live) = LiveRun::adopt(project, &run)? else {
            continue;
        };

        copy_own_stamp(project, &live)?;
        // A live directory that was copied from elsewhere could name any destination.
        if Stamp::Local.is_on(live.dir()) {
            // Failures stay in the ledger, and must not block other runs.
            LocalSinks::new(project).after_archiving(&run);
        }
        result_registry::mark_if_stale(project, &run)?;
        history.add_to_index(&archive.manifest)?;
        live.remove()?;
    }
    Ok(())
}
