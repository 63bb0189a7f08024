//! The results that a pipeline takes over from an ended run of this directory.

use std::path::PathBuf;

use dagmar_common::data::DataFile;
use dagmar_common::error::{Code, Error};
use dagmar_common::graph::{self, Task};
use dagmar_common::ids::{Digest, RunId};
use dagmar_common::record::again::{Earlier, StepPlan};
use dagmar_common::record::{Submission, words};
use dagmar_coordinator_core::retry::Plan;
use dagmar_runs::archive::Archive;
use dagmar_runs::blobs;
use dagmar_runs::retry::{Differing, Projects, check_files, plan_changed};
use dagmar_storage::{BlobStore, InputComparison, InputFingerprints, UpstreamArtifacts};
use dagmar_worker::path_locks::{Blocker, lock_files};
use dagmar_worker::stages::place;

use crate::reference::{Reference, bracketed};
use crate::render::text::escaped;
use dagmar_standalone::live::Standing;
use dagmar_standalone::sources;

use super::causes::task_at;
use super::find::{choose, gone, interrupted, settled};
use super::own::First;
use super::{Session, edited, images, retry};

/// Steps that are named after `run` and `amend`; `plan` names all.
const NAMED_MAX: usize = 10;
/// The beginning of the reason of a step that neither runs nor keeps a result.
pub const SKIPPED: &str = "is skipped: ";

/// The archive of a run that has ended.
pub fn ended(session: &Session, verb: &str, text: &str) -> Result<Archive, Error> {
    let run = choose(session, &Reference::parse_run(verb, text)?)?;
    match settled(&session.project, &run)? {
        Some(Standing::Owned(_)) => {
            return Err(Error::new(Code::StillRunning, format!("{run} is still running"))
                .with_help(format!("dagmar wait {run}")));
        }
        Some(Standing::Interrupted) => {
            return Err(
                interrupted(&run).with_help(format!("dagmar cancel {run}    ends it there"))
            );
        }
        Some(Standing::Ended) | None => {}
    }
    Archive::newest(&session.project.history(), &run)?.ok_or_else(|| gone(&run))
}

/// The ended run of a cluster whose results are asked for.
pub fn earlier(session: &Session, verb: &str, text: &str) -> Result<Earlier, Error> {
    let run = choose(session, &Reference::parse_run(verb, text)?)?;
    Ok(Earlier { run, goes_on: false, only_plan: false })
}

/// Notes from which run the results come, as Magnus does.
pub fn note(submission: &mut Submission, earlier: &RunId) {
    submission.context.original_run_id = Some(earlier.to_string());
}

/// Plans what the submission takes over. `is_new`: as a run of its own, and not as the next
/// generation of the ended one.
pub fn plan(
    session: &Session,
    archive: &Archive,
    submission: &Submission,
    is_new: bool,
) -> Result<Plan, Error> {
    let decoded = graph::decode(&submission.graph);
    let changed = decoded.map_err(|error| Error::new(Code::Internal, error.to_string()))?;
    let store = BlobStore::open(&session.project.catalog())?;
    // Runs of a cluster have noted nothing but the files of their project.
    let has_noted = !archive.sources()?.is_empty();
    let then = projects(archive, &store)?;
    let places = [session.project.root(), session.project.dagmar()];
    let record = &archive.manifest.record;
    let values = submission.parameters.iter();
    let values = values.chain(&record.parameters_at_start).chain(&record.parameters_at_end);
    let given = sources::given(places, &changed, &submission.context, values)?;
    let own = project(submission.context.code_snapshot, &store)?;
    let own = own.map(|own| if has_noted { own.with_facts(&given) } else { own });
    let given = if own.is_some() { given.with_copies() } else { given };
    let now = match &own {
        Some(copied) => copied,
        None => &InputFingerprints::read(places[0], changed.tasks.iter(), &given, &then.all[0]),
    };
    let text = |path: &str, blob: Option<Digest>| match (&own, blob) {
        (Some(_), blob) => dagmar_storage::text(store.content(blob?).ok()?),
        (None, _) => dagmar_storage::text_of(&places[0].join(path)),
    };
    let comparisons = then.all.iter().map(|then| InputComparison::new([then, now], &given, &text));
    let comparisons: Vec<_> = comparisons.collect();
    let lost = if own.is_some() { Vec::new() } else { comparisons[0].lost(changed.tasks.iter()) };
    let handed = UpstreamArtifacts::kept(&changed, own.is_some());
    let images = images::since(archive, &changed)?;
    let read = |path: &str, task: &Task| {
        let is_handed_on = |file: &str| handed.reaches(file, path, task);
        let files =
            then.differing(path, &|place| comparisons[place].differing(task, &is_handed_on));
        files.into_iter().chain(images.differing(path, task)).collect()
    };
    let reads_list = &|task: &Task, list: &str| comparisons[0].reads_list(task, list);
    let differing =
        Differing { read: &read, reads_list, lost, sizes: &|blobs| Ok(store.sizes(blobs)) };
    let plan = plan_changed(archive, submission, &differing, is_new)?;
    check_files(&record.run_id, &plan, &store)?;
    Ok(plan)
}

/// Plans for a run that is about to begin, and refuses one that would replace edited files.
pub fn plan_to_begin(
    session: &Session,
    archive: &Archive,
    submission: &Submission,
    is_new: bool,
) -> Result<Plan, Error> {
    let plan = plan(session, archive, submission, is_new)?;
    let files = restored(session, submission, &plan)?;
    edited::check_restored(&session.project, archive, &files)?;
    Ok(plan)
}

/// The files with which the steps of an ended run got their results.
pub fn projects(archive: &Archive, store: &BlobStore) -> Result<Projects, Error> {
    let read = |snapshot| Ok(project(snapshot, store)?.unwrap_or_default());
    let mut then = Projects::of(archive, &read)?;
    // Steps without copies have noted their files themselves, those of all generations.
    then.all[0].after(archive.sources()?);
    Ok(then)
}

fn project(
    snapshot: Option<Digest>,
    store: &BlobStore,
) -> Result<Option<InputFingerprints>, Error> {
    blobs::project(snapshot, &|blob| store.content(blob))
}

/// The results that a run begins with. Its files are put where the steps have left them.
pub fn begin(
    session: &Session,
    submission: Submission,
    generation: u32,
    plan: &Plan,
) -> Result<First, Error> {
    restore(session, &submission, plan)?;
    Ok(First::Import { submission, generation, steps: plan.steps() })
}

/// Puts the files of kept steps where these have left them, as a fresh run would.
pub fn restore(session: &Session, submission: &Submission, plan: &Plan) -> Result<(), Error> {
    let store = BlobStore::open(&session.project.catalog())?;
    let files = restored(session, submission, plan)?;
    if files.is_empty() {
        return Ok(());
    }
    let (run, directories) = (&submission.run, session.project.lock_directories());
    let paths = files.iter().map(|(file, directory)| (&**directory, &*file.path));
    let _lock = lock_files(&directories, run, paths, |Blocker { step, pattern }| {
        session.hint(&escaped(&format!("{run}  waits for {step}, which holds `{pattern}`")));
    })?;
    files.iter().try_for_each(|(file, directory)| place(&store, file, directory))
}

/// The files of kept steps, each with the directory of its step. None for steps with copies of the
/// project, which get files by themselves.
fn restored<'p>(
    session: &Session,
    submission: &Submission,
    plan: &'p Plan,
) -> Result<Vec<(&'p DataFile, PathBuf)>, Error> {
    let files = plan.files();
    if files.is_empty() || submission.context.code_snapshot.is_some() {
        return Ok(Vec::new());
    }
    let graph = graph::decode(&submission.graph);
    let graph = graph.map_err(|error| Error::new(Code::Internal, error.to_string()))?;
    let files = files.into_iter().map(|(step, file)| {
        let own = task_at(&graph, step).and_then(|task| task.surroundings.working_dir.as_deref());
        (file, session.project.root().join(own.unwrap_or_default()))
    });
    Ok(files.collect())
}

/// One line for each task: `each[*].ask  runs: command`.
pub fn lines(steps: &[StepPlan]) -> Vec<String> {
    let names: Vec<String> = steps.iter().map(|step| shown(&step.path)).collect();
    let width = names.iter().map(|name| name.chars().count()).max().unwrap_or_default();
    let line = |(step, name): (&StepPlan, &String)| format!("{name:width$}  {}", fate(step));
    steps.iter().zip(&names).map(line).collect()
}

fn count(number: u64, what: &str) -> String {
    words::format_count(number, what)
}

fn fate(step: &StepPlan) -> String {
    let reasons = step.reasons.join(", ");
    let is_one = step.kept + step.again <= 1;
    match (step.reasons.is_empty(), step.kept) {
        (true, _) if is_one => "keeps its result".to_owned(),
        (true, kept) => format!("keeps its {kept} results"),
        (false, 0) if reasons.is_empty() => "runs".to_owned(),
        (false, 0) if reasons.starts_with(SKIPPED) => reasons,
        (false, 0) => format!("runs: {reasons}"),
        (false, kept) => {
            let (kept, again) = (count(kept, "result"), count(step.again, "time"));
            format!("keeps {kept}, runs {again}: {reasons}")
        }
    }
}

/// Tells in a few lines how many results a new run takes, and what runs and why.
pub fn tell_taken(session: &Session, run: &RunId, earlier: &RunId, (kept, steps): Fates<'_>) {
    let kept = if kept == 0 { "no result".to_owned() } else { count(kept, "result") };
    session.hint(&format!("{run}  takes {kept} of {earlier}"));
    tell(session, steps);
}

/// The same for the next generation of a run.
pub fn tell_amended(session: &Session, run: &RunId, (kept, steps): Fates<'_>) {
    session.hint(&format!("{run}  goes on: {}", retry::keeps(kept)));
    tell(session, steps);
}

/// The number of results that are taken, and the fate of each task.
type Fates<'a> = (u64, &'a [StepPlan]);

fn tell(session: &Session, steps: &[StepPlan]) {
    let runs: Vec<StepPlan> =
        steps.iter().filter(|step| !step.reasons.is_empty()).cloned().collect();
    let lines = lines(&runs);
    lines.iter().take(NAMED_MAX).for_each(|line| session.hint(&format!("  {}", escaped(line))));
    if let Some(more) = lines.len().checked_sub(NAMED_MAX).filter(|more| *more > 0) {
        session.hint(&format!("  and {}", count(more as u64, "more step")));
    }
}

/// The path of a step in all of its frames: `each[*].ask`.
pub fn shown(path: &str) -> String {
    bracketed(path).replace(".*", "[*]")
}
