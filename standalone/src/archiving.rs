//! The end of a local run: archive, index entry, and removal of the live directory.
//!
//! The *owner*, the process that executes a run, keeps its state in `.dagmar/live/RUN`. That
//! directory is removed last, so if the owner crashes after writing the archive, `clean_up` in a
//! later command can finish the job.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use dagmar_api::{CompletedRun, RunLog};
use dagmar_common::error::Error;
use dagmar_common::record::RunSummary;
use dagmar_runs::archive::{self, Archive, ArchiveExtras};
use dagmar_storage::files;

use crate::live_directory::{self, LiveRun, RunPresence};
use crate::stamp::Stamp;
use crate::{Project, logs, recorded_code, run_sinks};

/// Archives an ended run durably. The caller removes the live directory once the engine is closed.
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
    // The entries are a lazy stream, so `lost` and `has_restored` are set only by `archive::write`.
    let lost = Arc::new(AtomicU64::new(0));
    run_log.entries = logs::with_locations(run_log.entries, live.logs(), lost.clone());
    let has_restored = Arc::new(AtomicBool::new(false));
    run_log.entries = crate::checkpoints::note_restores(run_log.entries, has_restored.clone());
    let context = run_log.record.context.clone();
    let pipeline = context.pipeline().to_owned();
    let history = project.history();
    let segments = live.logs();
    let extras = ArchiveExtras {
        pipeline: &pipeline,
        logs: Some(&segments),
    };
    let graph = run_log.decode_graph()?;
    let may_use_cache = graph.has_cached_tasks();
    let may_fork = graph.has_forked_tasks();
    let manifest = archive::write(&history, run_log, extras)?;
    tracing::debug!(run = %live.run(), "archived the run");
    keep_origin(project, live)?;
    // A failed delivery does not undo the run, and becomes a warning below.
    let delivered = run_sinks::deliver(project, live.run());
    let summary = RunSummary::of(&manifest.record, &pipeline);
    history.add_to_index(&manifest)?;
    let is_written =
        |name: &String| fs::metadata(segments.join(name)).is_ok_and(|metadata| metadata.len() > 0);
    let has_output = manifest.logs.iter().any(is_written);
    let lost_output = lost_output.or_else(|| match lost.load(Ordering::Relaxed) {
        0 => None,
        1 => Some("the run stopped before the log of 1 attempt was written to disk".to_owned()),
        count => Some(format!(
            "the run stopped before the logs of {count} attempts were written to disk"
        )),
    });
    let mut warnings = Vec::new();
    if let Err(error) = delivered {
        warnings.push(undelivered_warning(error));
    }
    if let Some(reason) = lost_output {
        warnings.push(format!("some step logs were lost: {reason}"));
    }
    let ran_in_place = context.code_snapshot.is_none();
    Ok(CompletedRun {
        summary,
        has_output,
        ran_in_place,
        may_use_cache,
        may_fork,
        may_have_restored: has_restored.load(Ordering::Relaxed),
        warnings,
    })
}

/// Carries the stamp that marks the user's own run over from the live directory to the archive.
fn keep_origin(project: &Project, live: &LiveRun) -> Result<(), Error> {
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

        keep_origin(project, &live)?;
        if Stamp::Local.is_on(live.dir()) {
            // The owner may have delivered it already. An unreachable sink must not block other
            // runs.
            let _ = run_sinks::deliver(project, &run);
        }
        history.add_to_index(&archive.manifest)?;
        live.remove()?;
    }
    Ok(())
}
