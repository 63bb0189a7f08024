//! Shows in API responses that a run is invalidated or stale.
//!
//! Archives never change, so the registry says which runs these are, and is consulted whenever a
//! run is read. An invalidated run appears as failed. A stale run keeps its status, and gets a
//! reason that names the cause.
//!
//! A run can also be stale because a deployed pipeline has changed. That needs no mark, since it is
//! derived from the sources in the run's record.

use crossbeam_channel::{Receiver, bounded};
use dagmar_archive::history::index::RunIndex;
use dagmar_automation::deployment::BuildSource;
use dagmar_common::context::Partition;
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::RunId;
use dagmar_common::partition::PartitionRange;
use dagmar_common::step_path::format_step_path;
use dagmar_proto::convert::timestamp;
use dagmar_proto::v1;
use dagmar_record::watch::{Explanation, RunChange};
use dagmar_record::{RunRecord, RunStatus, RunSummary};
use dagmar_results::{AliasVersion, BuildId, ResultRegistry};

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

pub(crate) fn show_in_summary(registry: &ResultRegistry, run: &mut RunSummary) {
    let build = BuildId::new(&run.run_id, run.generation);
    show(registry, &build, &mut run.status, &mut run.reason);
}

pub(crate) fn show_in_record(backend: &impl RunBackend, run: &mut RunRecord) -> Result<(), Error> {
    let build = BuildId::new(&run.run_id, run.generation);
    show(
        &*backend.registry()?,
        &build,
        &mut run.status,
        &mut run.reason,
    );
    if run.reason.is_empty()
        && let Some(cause) = why_run_is_stale(backend, run)?
    {
        run.reason = format!("stale: {cause}");
    }
    Ok(())
}

/// What a generation of a run was made from.
pub(crate) fn sources_of(
    backend: &impl RunBackend,
    run: &RunRecord,
) -> Result<Vec<BuildSource>, Error> {
    let sources = BuildSource::of_record(run);
    if sources.is_empty() {
        return Ok(sources);
    }

    // The copies in the state also say what was stale when a pipeline was removed or reset.
    let name = run.context.pipeline();
    let range = run.context.partition.as_ref().map(Partition::range);
    let partition = range.as_ref().and_then(PartitionRange::to_single);
    if partition.is_some() == range.is_some()
        && let Some(pipeline) = backend.deployed_pipeline(name)?
        && let Some(build) = pipeline
            .builds_of(range.as_ref())
            .find(|build| *build.uid == *run.uid() && build.generation == run.generation)
    {
        return Ok(build.sources(&name.into(), partition.as_ref()));
    }
    let id = BuildId::new(&run.run_id, run.generation);
    for (_, version) in backend.registry()?.current_versions() {
        if version
            .target
            .as_ref()
            .is_some_and(|target| target.build == id)
        {
            return Ok(BuildSource::from_messages(&version.sources));
        }
    }
    Ok(sources)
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

fn show(registry: &ResultRegistry, build: &BuildId, status: &mut RunStatus, reason: &mut String) {
    if *status == RunStatus::Running {
        return;
    }
    if let Some(invalidation) = registry.invalidation(&build.run, build.generation) {
        *status = RunStatus::Failed;
        *reason = invalidation.describe();
    } else if *status == RunStatus::Succeeded
        && let Some(cause) = registry.cause_of(build)
    {
        *reason = format!("stale: built from {}, which was invalidated", cause.run);
    } else if *status == RunStatus::Succeeded {
        // Clients tell a stale run by its reason, and a run can have succeeded during a pause.
        reason.clear();
    }
}

/// The summary of a run as it is shown, if a mark changes it.
fn marked_summary(backend: &impl RunBackend, run: &RunId) -> Result<Option<RunSummary>, Error> {
    let registry = backend.registry()?;
    if registry.recalled_builds(run).next().is_none() {
        return Ok(None);
    }
    let recorded = backend.with_run(run, |access| access.summary(run))?;
    let build = BuildId::new(run, recorded.generation);
    if registry.cause_of(&build).is_none() {
        return Ok(None);
    }

    let mut shown = recorded.clone();
    show_in_summary(&registry, &mut shown);
    Ok((shown != recorded).then_some(shown))
}

pub(crate) fn show_in_explanations(
    backend: &impl RunBackend,
    run: &RunId,
    explanations: &mut Vec<Explanation>,
) -> Result<(), Error> {
    if let Some(summary) = marked_summary(backend, run)? {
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
    let Some(summary) = marked_summary(backend, run)? else {
        return Ok(None);
    };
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

pub(super) fn recall_of_run(
    backend: &impl RunBackend,
    registry: &ResultRegistry,
    run: &RunRecord,
) -> Result<Option<v1::Recall>, Error> {
    match recall_of(registry, &BuildId::new(&run.run_id, run.generation)) {
        None => Ok(why_run_is_stale(backend, run)?.map(stale_recall)),
        marked => Ok(marked),
    }
}

fn stale_recall(cause: String) -> v1::Recall {
    v1::Recall {
        stale: true,
        cause,
        ..Default::default()
    }
}

fn recall_of(registry: &ResultRegistry, build: &BuildId) -> Option<v1::Recall> {
    let cause = registry.cause_of(build)?;
    let mut recall = v1::Recall {
        stale: registry
            .invalidation(&build.run, build.generation)
            .is_none(),
        invalidated_run_id: cause.run.to_string(),
        ..Default::default()
    };
    if let Some(invalidation) = registry.invalidation(&cause.run, cause.generation) {
        recall.user.clone_from(&invalidation.user);
        recall.reason.clone_from(&invalidation.reason);
        recall.invalidate_time = Some(timestamp(invalidation.at));
    }
    Some(recall)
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
        alias.recall = alias.recall.or(cause.map(stale_recall));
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
        alias.recall = recall_of(registry, &target.build);
    }
    alias
}
