//! Shows in API responses that a run is invalidated or stale.
//!
//! Archives never change, so the registry says which runs these are, and is consulted whenever a
//! run is read. An invalidated run appears as failed. A stale run keeps its status, and gets the
//! state `stale` and a reason that names the cause.
//!
//! A run can also be stale because a deployed pipeline has changed. That needs no mark, since it is
//! derived from the sources in the run's record, of which the index of finished runs has a copy.

use std::collections::HashMap;

use crossbeam_channel::{Receiver, bounded};
use dagmar_automation::deployment::{BuildSource, RecordedSources};
use dagmar_history::store::index::RunIndex;
use dagmar_proto::convert::timestamp;
use dagmar_proto::v1;
use dagmar_results::{AliasVersion, BuildId, Invalidation, ResultRegistry};
use dagmar_run_log::watch::{Explanation, RunChange};
use dagmar_run_log::{RunHold, RunRecord, RunState, RunStatus, RunSummary};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::RunId;
use dagmar_types::partition::PartitionRange;
use dagmar_types::step_path::format_step_path;

use crate::RunBackend;

const NOTE_BYTES_MAX: usize = 500;

/// Checks a reason or a comment that is shown in tables.
pub fn check_note(noun: &str, text: &str) -> Result<(), Error> {
    if text.len() <= NOTE_BYTES_MAX && !text.contains(char::is_control) {
        return Ok(());
    }
    let message = format!("the {noun} must be one line of at most {NOTE_BYTES_MAX} bytes");
    Err(Error::new(Code::Usage, message).with_help("link to a longer text"))
}

/// Shows only what the registry has marked. Runs that users see need [`show_in_summaries`].
pub(crate) fn show_in_summary(registry: &ResultRegistry, run: &mut RunSummary) {
    if run.status == RunStatus::Running {
        return;
    }
    match problem_of(registry, &BuildId::new(&run.run_id, run.generation)) {
        Some(problem) if !problem.stale => {
            run.status = RunStatus::Failed;
            run.reason = problem.reason;
        }
        problem if run.status == RunStatus::Succeeded => {
            show_staleness(run, problem.map(|problem| problem.reason));
        }
        _ => {}
    }
}

fn show_staleness(run: &mut RunSummary, reason: Option<String>) {
    run.hold = reason.is_some().then_some(RunHold::Stale);
    // This also clears the reason of a run that has succeeded during a pause.
    run.reason = reason.unwrap_or_default();
}

/// Shows which of these runs are invalidated or stale. With an `index`, it opens no archive.
pub(crate) fn show_in_summaries<'a>(
    backend: &impl RunBackend,
    index: Option<&RunIndex>,
    runs: impl IntoIterator<Item = &'a mut RunSummary>,
) -> Result<(), Error> {
    let registry = backend.registry()?;
    let mut unmarked = Vec::new();
    let mut recorded = Vec::new();
    for run in runs {
        show_in_summary(&registry, run);
        // A directory has no deployed pipelines.
        if run.state() == RunState::Succeeded
            && backend.working_tree().is_none()
            && let Some(sources) = read_sources(backend, index, run)?
        {
            unmarked.push(run);
            recorded.push(sources);
        }
    }

    let reasons = backend.why_stale(current_sources(backend, recorded)?)?;
    for (run, reason) in unmarked.into_iter().zip(reasons) {
        show_staleness(run, reason);
    }
    Ok(())
}

fn read_sources(
    backend: &impl RunBackend,
    index: Option<&RunIndex>,
    run: &RunSummary,
) -> Result<Option<RecordedSources>, Error> {
    let id = &run.run_id;
    // The index lacks a generation that has just ended.
    if let Some(index) = index
        && let Some(indexed) = index.indexed_run(id)?
        && indexed.summary.generation == run.generation
    {
        return Ok(indexed.sources);
    }
    match backend.with_run(id, |access| access.run_log(id)) {
        Err(error) if error.code == Code::NotFound => Ok(None),
        run_log => Ok(RecordedSources::of(&run_log?.record)),
    }
}

pub(crate) fn show_in_record(backend: &impl RunBackend, run: &mut RunRecord) -> Result<(), Error> {
    let mut summary = RunSummary::of(run, "");
    show_in_summary(&*backend.registry()?, &mut summary);
    if summary.state() == RunState::Succeeded {
        show_staleness(&mut summary, why_run_is_stale(backend, run)?);
    }
    run.status = summary.status;
    run.hold = summary.hold;
    run.reason = summary.reason;
    Ok(())
}

/// What a generation of a run was made from.
pub(crate) fn sources_of(
    backend: &impl RunBackend,
    run: &RunRecord,
) -> Result<Vec<BuildSource>, Error> {
    let recorded = Vec::from_iter(RecordedSources::of(run));
    Ok(current_sources(backend, recorded)?
        .pop()
        .unwrap_or_default())
}

/// Prefers the copies in the state, which also say what was stale when a pipeline was removed or
/// reset.
fn current_sources(
    backend: &impl RunBackend,
    runs: Vec<RecordedSources>,
) -> Result<Vec<Vec<BuildSource>>, Error> {
    let mut current = Vec::new();
    if runs.is_empty() {
        return Ok(current);
    }
    let registry = backend.registry()?;
    let mut alias_sources = HashMap::new();
    for (_, version) in registry.current_versions() {
        if let Some(target) = &version.target {
            alias_sources.insert(&target.build, &version.sources);
        }
    }

    let mut pipelines = HashMap::new();
    for run in runs {
        let name = run.build.pipeline.as_str();
        if !pipelines.contains_key(name) {
            pipelines.insert(name.to_owned(), backend.deployed_pipeline(name)?);
        }
        let range = run.build.partitions.as_ref();
        let partition = range.and_then(PartitionRange::to_single);
        let mut builds = pipelines[name].iter().flat_map(|own| own.builds_of(range));
        let generation = run.build.id.generation;
        let copy = builds.find(|build| *build.uid == *run.uid && build.generation == generation);
        current.push(match (copy, alias_sources.get(&run.build.id)) {
            // Each copy of a run with several periods has the sources of only one.
            (Some(build), _) if partition.is_some() == range.is_some() => {
                build.sources(&name.into(), partition.as_ref())
            }
            (_, Some(sources)) => BuildSource::from_messages(sources),
            (_, None) => run.sources,
        });
    }
    Ok(current)
}

pub(crate) fn why_stale(
    backend: &impl RunBackend,
    sources: Vec<BuildSource>,
) -> Result<Option<String>, Error> {
    Ok(backend.why_stale(vec![sources])?.pop().flatten())
}

fn why_run_is_stale(backend: &impl RunBackend, run: &RunRecord) -> Result<Option<String>, Error> {
    if run.status != RunStatus::Succeeded {
        return Ok(None);
    }
    why_stale(backend, sources_of(backend, run)?)
}

pub(crate) fn show_in_explanations(
    backend: &impl RunBackend,
    run: &RunId,
    explanations: &mut Vec<Explanation>,
) -> Result<(), Error> {
    let recorded = backend.with_run(run, |access| access.summary(run))?;
    let mut summary = recorded.clone();
    show_in_summaries(backend, None, [&mut summary])?;
    if summary.state() != recorded.state() {
        // The explanation of the run itself would say that it has succeeded.
        explanations.retain(|explanation| !explanation.path.is_empty());
        explanations.insert(0, Explanation::new("", summary.reason));
    }
    Ok(())
}

/// Returns the stream for a watcher of a marked run: a single event with the marked status, instead
/// of the one in the archive. Returns None if no mark changes the run.
pub(crate) fn end_of_marked(
    backend: &impl RunBackend,
    run: &RunId,
) -> Result<Option<Receiver<RunChange>>, Error> {
    let registry = backend.registry()?;
    if registry.marked_builds(run).next().is_none() {
        return Ok(None);
    }
    let recorded = backend.with_run(run, |access| access.summary(run))?;
    let mut summary = recorded.clone();
    show_in_summary(&registry, &mut summary);
    if summary.state() == recorded.state() {
        return Ok(None);
    }
    let (sender, receiver) = bounded(1);
    // The channel has capacity, and its receiver still exists.
    let _ = sender.send(RunChange::Ended {
        at: summary.ended_at.unwrap_or(summary.submitted_at),
        status: summary.status,
        reason: summary.reason.into(),
    });
    Ok(Some(receiver))
}

/// The runs whose latest archive is invalidated, as they are shown.
pub(crate) fn invalidated_runs(
    registry: &ResultRegistry,
    index: &RunIndex,
) -> Result<Vec<RunSummary>, Error> {
    let mut runs = Vec::new();
    for invalidation in registry.invalidations() {
        let build = &invalidation.build.id;
        if let Some(mut run) = index.get(&build.run)?
            && run.generation == build.generation
        {
            show_in_summary(registry, &mut run);
            runs.push(run);
        }
    }
    Ok(runs)
}

pub(super) fn problem_of_run(
    backend: &impl RunBackend,
    registry: &ResultRegistry,
    run: &RunRecord,
) -> Result<Option<v1::ResultProblem>, Error> {
    match problem_of(registry, &BuildId::new(&run.run_id, run.generation)) {
        None => Ok(why_run_is_stale(backend, run)?.map(stale_problem)),
        marked => Ok(marked),
    }
}

fn stale_problem(reason: String) -> v1::ResultProblem {
    v1::ResultProblem {
        stale: true,
        reason,
    }
}

fn problem_of(registry: &ResultRegistry, build: &BuildId) -> Option<v1::ResultProblem> {
    if let Some(invalidation) = registry.invalidation(&build.run, build.generation) {
        let reason = invalidation.describe();
        return Some(v1::ResultProblem {
            stale: false,
            reason,
        });
    }
    let cause = registry.cause_of(build)?;
    // The details are gone once the invalidated run has been removed.
    let invalidation = registry.invalidation(&cause.run, cause.generation);
    let details = invalidation.map_or("invalidated".to_owned(), Invalidation::describe);
    Some(stale_problem(format!(
        "built from {}, which was {details}",
        cause.run
    )))
}

/// The aliases that point to a build which `is_selected` accepts.
pub(crate) fn current_aliases(
    backend: &impl RunBackend,
    registry: &ResultRegistry,
    is_selected: impl Fn(&BuildId) -> bool,
) -> Result<Vec<v1::Alias>, Error> {
    let selected = registry.current_versions().filter(|(_, version)| {
        version
            .target
            .as_ref()
            .is_some_and(|target| is_selected(&target.build))
    });
    describe_aliases(backend, registry, &Vec::from_iter(selected))
}

pub(super) fn current_alias(
    backend: &impl RunBackend,
    registry: &ResultRegistry,
    name: &str,
) -> Result<Option<v1::Alias>, Error> {
    let current = registry.alias_history(name).last().map(|last| (name, last));
    Ok(describe_aliases(backend, registry, current.as_slice())?.pop())
}

/// Describes versions of aliases, each of which comes with its name and has its sources.
pub(super) fn describe_aliases(
    backend: &impl RunBackend,
    registry: &ResultRegistry,
    versions: &[(&str, &AliasVersion)],
) -> Result<Vec<v1::Alias>, Error> {
    let sources = versions
        .iter()
        .map(|(_, version)| BuildSource::from_messages(&version.sources));
    let causes = backend.why_stale(sources.collect())?;
    let mut aliases = Vec::new();
    for ((name, version), cause) in versions.iter().zip(causes) {
        let mut alias = describe_alias(registry, name, version);
        alias.problem = alias.problem.or(cause.map(stale_problem));
        aliases.push(alias);
    }
    Ok(aliases)
}

fn describe_alias(registry: &ResultRegistry, name: &str, version: &AliasVersion) -> v1::Alias {
    let mut alias = v1::Alias {
        name: name.to_owned(),
        user: version.user.clone(),
        comment: version.comment.clone(),
        set_time: Some(timestamp(version.at)),
        ..Default::default()
    };
    if let Some(target) = &version.target {
        alias.run_id = target.build.run.to_string();
        alias.generation = target.build.generation;
        alias.step = format_step_path(target.step.as_deref().unwrap_or_default());
        alias.output = target.output.clone().unwrap_or_default();
        alias.problem = problem_of(registry, &target.build);
    }
    alias
}
