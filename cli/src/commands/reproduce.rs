//! `dagmar reproduce`: runs an old run again with the files that it had, and compares all results.

use std::collections::BTreeSet;
use std::io::Write;
use std::sync::Arc;

use dagmar_common::error::{Code, Error};
use dagmar_common::graph;
use dagmar_common::ids::{Digest, RunId};
use dagmar_common::record::compare::{Output, Side, outputs};
use dagmar_common::record::{RunStatus, Submission, words};
use dagmar_runs::archive::Archive;
use dagmar_runs::{blobs, snapshots};
use dagmar_storage::{
    BlobStore, CodeManifest, InputComparison, InputFingerprints, PACKAGE, PYTHON,
    UpstreamArtifacts, WRITTEN_MEANWHILE,
};

use crate::arguments::ReproduceArguments;
use crate::exit::Exit;
use crate::failure::{Done, Failure};
use crate::reference::Reference;
use crate::render::text::escaped;
use dagmar_common::ids::check_run_id;
use dagmar_standalone::names;
use dagmar_standalone::sources;

use super::find::find;
use super::follow::{Verbosity, View};
use super::own::First;
use super::{Session, finish, images, own, run, stdout};
use crate::render::diff::values;
use crate::render::text::step_name as shown;

/// Exits with 0 if all results are the same, and with 1 otherwise.
pub fn perform(session: &Session, arguments: &ReproduceArguments) -> Done {
    Reference::parse_run("reproduce", &arguments.run)?;
    let found = find(session, &arguments.run)?;
    let earlier = found.run.clone();
    let run_log = images::pinned_story(&found)?;
    if run_log.record.status == RunStatus::Running {
        return Err(Error::new(Code::StillRunning, format!("{earlier} has not ended yet"))
            .with_help(format!("dagmar wait {earlier}"))
            .into());
    }
    let is_mended = run_log.record.generation > 0;
    let mut again = Submission::again(
        run_log.record.clone(),
        run_log.graph.clone(),
        dagmar_api::new_request_id()?,
    );
    if snapshots::pin(&mut again, run_log)? {
        session.hint(&format!("{earlier} was mended: each step gets the files that it had"));
    } else if is_mended {
        session.hint(&format!("{earlier} was mended: all steps get the files of its last part"));
    }
    run::change(&mut again.graph, |graph| {
        // A result that is taken proves nothing.
        graph.tasks.iter_mut().for_each(|task| task.cache = false);
    })?;
    let asked = arguments.run_id.as_deref().map(check_run_id).transpose()?;
    let next = match &session.cluster {
        Some(_) => {
            let next = asked.unwrap_or_else(names::generate);
            run::submit_again(session, Some(next.clone()), again, View::of(Verbosity::Normal))?;
            next
        }
        None => here(session, asked, again)?,
    };
    let side_of = |run| dagmar_runs::diff::side(session.service.run_log(run)?);
    let sides = [side_of(&found.run)?, side_of(&next)?];
    if outputs(&sides[0], &sides[1]).iter().all(|(_, with_state)| with_state.len() == 1) {
        session.hint("only states are compared: no step hands on a value or `put`s a file");
    }
    images::tell_others(session, &sides);
    compare(&sides, arguments.verbose)
}

/// Runs the submission in this directory, and returns the name of the run.
fn here(session: &Session, asked: Option<RunId>, mut again: Submission) -> Result<RunId, Failure> {
    finish::clean_up(&session.project)?;
    let context = &mut again.context;
    let exported = context.exported_snapshot.filter(|_| !own::is_project_of(session, context));
    let kept = context.code_snapshot;
    if let Some(manifest) = kept.or(exported) {
        context.code_snapshot = Some(manifest);
        for manifest in snapshots::projects(context) {
            check_copies(session, &again.run, manifest)?;
        }
    }
    if kept.is_none() {
        check_files(session, &again, exported)?;
    }
    let live = own::claim(&session.project, asked)?;
    let next = live.run().clone();
    session.hint(&format!("{next}  reproduces {}", again.run));
    let submission = Submission { run: next.clone(), ..again };
    own::run_to_end(session, live, First::Submit(submission), View::of(Verbosity::Normal))?;
    Ok(next)
}

/// Refuses a run whose steps need copies of files that are not here.
pub fn check_copies(session: &Session, run: &RunId, manifest: Digest) -> Result<(), Error> {
    let store = BlobStore::open(&session.project.catalog())?;
    let mut missing = 0;
    let mut look = |blob| missing += u32::from(!store.has(blob));
    blobs::each_of_project(manifest, &|blob| store.content(blob), &mut look)?;
    if missing == 0 {
        return Ok(());
    }
    let message = format!("the files of the project of {run} are not here");
    Err(Error::new(Code::FilesMissing, message)
        .with_detail("it was imported without its files")
        .with_help(format!("dagmar export {run}    where it ran; then import that file here")))
}

/// Refuses a run whose steps read files that have changed. It ran in place, so nothing has kept
/// them, unless they were `exported` later. Another Python is named, and does no harm.
fn check_files(
    session: &Session,
    again: &Submission,
    exported: Option<Digest>,
) -> Result<(), Error> {
    let Some(archive) = Archive::newest(&session.project.history(), &again.run)? else {
        return Ok(());
    };
    let then = archive.sources()?;
    let graph = graph::decode(&again.graph);
    let graph = graph.map_err(|error| Error::new(Code::Internal, error.to_string()))?;
    let places = [session.project.root(), session.project.dagmar()];
    let record = &archive.manifest.record;
    let values = again.parameters.iter().chain(&record.parameters_at_end);
    let given = sources::given(places, &graph, &again.context, values)?;
    let store = BlobStore::open(&session.project.catalog())?;
    let now = match exported {
        Some(project) => InputFingerprints::of(&CodeManifest::decode(&store.content(project)?)?),
        None => InputFingerprints::read(places[0], graph.tasks.iter(), &given, &then),
    };
    let text = |path: &str, blob: Option<Digest>| match exported {
        Some(_) => dagmar_storage::text(store.content(blob?).ok()?),
        None => dagmar_storage::text_of(&places[0].join(path)),
    };
    let comparison = InputComparison::new([&then, &now], &given, &text);
    let handed = UpstreamArtifacts::made_again(&graph);
    let changed = graph.steps().flat_map(|(path, task)| {
        comparison.differing(task, &|file| handed.reaches(file, &path, task))
    });
    let is_of_python = |what: &String| what.starts_with(PACKAGE) || what.starts_with(PYTHON);
    let (python, mut changed): (BTreeSet<_>, BTreeSet<_>) = changed.partition(is_of_python);
    if exported.is_some() {
        // Another machine has its own variables and secrets.
        changed.retain(|what| what.starts_with("file "));
    } else {
        python.iter().for_each(|what| session.hint(&format!("  changed since: {what}")));
    }
    // A run that was mended by a retry has such files.
    let (unsure, mut changed): (BTreeSet<_>, BTreeSet<_>) =
        changed.into_iter().partition(|what| what.ends_with(WRITTEN_MEANWHILE));
    for file in unsure.iter().filter_map(|what| what.strip_suffix(WRITTEN_MEANWHILE)) {
        session.hint(&format!("  taken as it is now: {file}, which changed after that run began"));
    }
    let Some(file) = changed.pop_first() else { return Ok(()) };
    let message = format!("{file} is not as {} found it", again.run);
    Err(Error::new(Code::BadProject, message)
        .with_detail("the run used the files of this directory, and kept no copies of them")
        .with_help("bring back what has changed; git can do so for files")
        .with_help("dagmar run --isolated    keeps the files of a run from now on"))
}

fn compare([one, other]: &[Side; 2], is_verbose: bool) -> Done {
    let (mut first, mut same, mut varying): (Option<Arc<str>>, u64, u64) = (None, 0, 0);
    let mut out = stdout();
    for (path, outputs) in outputs(one, other) {
        for (name, output) in outputs {
            let told = match output {
                Output::Same => {
                    same += 1;
                    is_verbose.then(|| "identical".to_owned())
                }
                Output::Varies => {
                    varying += 1;
                    is_verbose.then(|| "not compared: it varies".to_owned())
                }
                Output::Different(texts) => {
                    first.get_or_insert_with(|| path.clone());
                    Some(format!("different: {}", values(texts.each_ref())))
                }
            };
            if let Some(told) = told {
                writeln!(out, "{}  {}  {told}", shown(&path), escaped(&name))?;
            }
        }
    }
    let names = format!("{} and {}", one.record.run_id, other.record.run_id);
    let varying = match varying {
        0 => String::new(),
        many => format!("; {} not compared", words::format_count(many, "output")),
    };
    match &first {
        None => writeln!(out, "{names} have the same results{varying}")?,
        Some(path) => {
            let same = words::format_count(same, "output");
            writeln!(out, "{names} first differ in {}; {same} identical{varying}", shown(path))?;
        }
    }
    out.flush()?;
    Ok(if first.is_none() { Exit::Success } else { Exit::Failed })
}
