//! The end of a local run: archive, index entry, and removal of the live directory.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use dagmar_api::Completion;
use dagmar_api::RunLog;
use dagmar_common::context::RunContext;
use dagmar_common::error::Error;
use dagmar_common::ids::RunId;
use dagmar_common::record::RunSummary;
use dagmar_runs::archive::{self, Archive, Extras};
use dagmar_runs::destinations::Destinations;
use dagmar_runs::{History, index, notify, tables, traces, track};

use crate::git::{self, CodeLookup};
use crate::live::{self, Live, Standing};
use crate::{Project, copies, logs, sources};
use dagmar_common::ids::check_run_id;

/// The folder in the state directory with the names of runs that their database does not have yet.
const WAITING: &str = "untold";

/// Archives an ended run durably. The caller removes the live directory once the engine is closed.
pub fn archive(
    project: &Project,
    live: &Live,
    mut run_log: RunLog,
    looking: CodeLookup,
    lost_output: Option<String>,
) -> Result<Completion, Error> {
    let code = looking.finish();
    git::remember(live.dir(), &code)?;
    let lost = Arc::new(AtomicU64::new(0));
    run_log.entries = logs::located(run_log.entries, live.logs(), lost.clone());
    let context = run_log.record.context.clone();
    let pipeline = context.pipeline().to_owned();
    let (history, segments) = (project.history(), live.logs());
    let code = git::remembered(live.dir())?;
    let graph = run_log.decode_graph()?;
    let sources = Some(sources::end([live.project(), live.dir()], &graph, &run_log.record)?);
    let extras = Extras { pipeline: &pipeline, code, logs: Some(&segments), sources };
    let manifest = archive::write(&history, run_log, extras)?;
    tracing::debug!(run = %live.run(), "its archive is durable");
    let copied = tell_services(project, live.run(), &context);
    let summary = RunSummary::of(&manifest.record, &pipeline);
    index::append(&history, &summary)?;
    let is_written = |name: &String| fs::metadata(segments.join(name)).is_ok_and(|it| it.len() > 0);
    let has_output = manifest.logs.iter().any(is_written);
    let lost_output = lost_output.or_else(|| match lost.load(Ordering::Relaxed) {
        0 => None,
        1 => Some("one attempt's output never reached the disk before its run stopped".to_owned()),
        many => {
            Some(format!("{many} attempts' output never reached the disk before their run stopped"))
        }
    });
    let warnings = [
        copied
            .err()
            .map(|error| format!("the run has ended, but its copies are incomplete: {error}")),
        lost_output.map(|why| format!("some output of its steps is lost: {why}")),
    ];
    let ran_in_place = context.code_snapshot.is_none();
    Ok(Completion {
        summary,
        has_output,
        ran_in_place,
        warnings: warnings.into_iter().flatten().collect(),
    })
}

/// Tells all services that the configuration of an archived run names, and returns the first
/// problem: a service that is away keeps nothing from the others.
fn tell_services(project: &Project, run: &RunId, context: &RunContext) -> Result<(), Error> {
    let history = project.history();
    let told = [
        // First, so that no upload delays it.
        notify::end(&history, run, &Destinations::unrestricted()),
        copies::write(project, run, context),
        write_metrics(&history, run, context),
        traces::end(&history, run),
        tell_database(project, run, context),
    ];
    for error in told.iter().filter_map(|told| told.as_ref().err()) {
        tracing::warn!(%run, %error, "a service does not know of the end of the run");
    }
    told.into_iter().collect()
}

fn write_metrics(history: &History, run: &RunId, context: &RunContext) -> Result<(), Error> {
    let tracker = Destinations::unrestricted().tracker(context)?;
    tracker.map_or(Ok(()), |tracker| track::end(history, run, &tracker))
}

/// Writes a run into the database that its own configuration names.
fn write_tables(history: &History, run: &RunId) -> Result<(), Error> {
    let Some(archive) = Archive::newest(history, run)? else { return Ok(()) };
    let database = Destinations::unrestricted().database(&archive.manifest.record.context)?;
    database.map_or(Ok(()), |database| tables::end(history, run, &database.target))
}

/// Writes a run into its database, and with it earlier ones that had found the database away.
fn tell_database(project: &Project, run: &RunId, context: &RunContext) -> Result<(), Error> {
    if matches!(Destinations::unrestricted().database(context), Ok(None)) {
        return Ok(());
    }
    let (history, waiting) = (project.history(), project.dagmar().join(WAITING));
    if let Err(error) = write_tables(&history, run) {
        let noted = fs::create_dir_all(&waiting);
        let noted = noted.and_then(|()| fs::write(waiting.join(run.as_str()), ""));
        noted.map_err(|error| Error::storage("write", &waiting, &error))?;
        return Err(error.with_detail("the next run that has this database adds it"));
    }
    for entry in fs::read_dir(&waiting).into_iter().flatten().flatten() {
        let earlier =
            entry.file_name().into_string().ok().and_then(|name| check_run_id(&name).ok());
        if earlier.is_some_and(|earlier| write_tables(&history, &earlier).is_ok()) {
            let _ = fs::remove_file(entry.path());
        }
    }
    Ok(())
}

/// Completes the clean-up of dead owners: some died between the archive and the removal, some
/// before their run began.
pub fn clean_up(project: &Project) -> Result<(), Error> {
    live::tidy(project)?;
    let history = project.history();
    for (run, standing) in live::list(project)? {
        if standing != Ok(Standing::Interrupted) {
            continue;
        }
        // A damaged archive is reported when that run is resumed; it must not block other runs.
        let Ok(Some(archive)) = Archive::newest(&history, &run) else { continue };
        let generation = archive.manifest.record.generation;
        // An archive of an earlier generation: the retry was interrupted, and can be resumed.
        if generation < live::generation(project, &run) {
            continue;
        }
        let Some(live) = Live::adopt(project, &run)? else { continue };
        let is_listed = index::read(&history)?
            .runs
            .iter()
            .any(|known| known.run_id == run && known.generation == generation);
        if !is_listed {
            // Their servers may be away, which must not hold up other runs.
            _ = tell_services(project, &run, &archive.manifest.record.context);
            index::append(&history, &archive.summary())?;
        }
        live.remove()?;
    }
    Ok(())
}
