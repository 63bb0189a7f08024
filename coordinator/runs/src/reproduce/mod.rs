//! Reproductions: new runs on the recorded inputs of an ended one.
//!
//! [`project_files`] and [`outside_files`] restore the files that the original found,
//! [`local_files`] adds those that are never stored,
//! [`replayed_results`] collects what the steps that must not run return instead, and
//! [`report`](mod@report) compares the two runs afterwards.
//!
//! A run executes either in place, in the user's working tree, or in a copy of the project for each
//! step. A reproduction replaces the working tree with a fresh, temporary directory. The context of
//! a run has a `code_snapshot` exactly if its steps run in copies.

mod caveat;
mod earlier_writes;
mod local_files;
mod outside_files;
mod project_files;
mod replayed_results;
mod report;

use std::path::Path;

use dagmar_api::{ReproduceRequest, ReproducedCode, StartMode, StartedRun};
use dagmar_diff::recorded_run::{RecordedRun, environments, images};
use dagmar_history::Archive;
use dagmar_interpreter::retry::RetryPlan;
use dagmar_run_log::{NodeStatus, RunRecord, Submission};
use dagmar_storage::BlobSource;
use dagmar_storage::replay::RecordedResults;
use dagmar_storage::trace::BYTECODE_DIR;
use dagmar_storage::tree::Tree;
use dagmar_types::artifact::PathPattern;
use dagmar_types::artifact_listing::is_unavailable;
use dagmar_types::context::{
    FreshDirectory, ProjectEdit, Reproduction, RunContext, RunDeployment, TriggerKind,
};
use dagmar_types::data::display_path;
use dagmar_types::error::{Code, Error, sanitize, shell_quote};
use dagmar_types::graph;
use dagmar_types::ids::{Digest, RequestId, RunId, check_run_id};
use dagmar_types::ignored_paths::IgnoredPaths;
pub(crate) use earlier_writes::record_writes;
use local_files::{LocalFiles, foreign_secrets_error, unconfined_secret_files};
use outside_files::OutsideFiles;
use project_files::ProjectFiles;
pub(crate) use report::report;

use crate::backend::not_ended_error;
use crate::package_check::PackageCheck;
use crate::{RunBackend, RunLaunch, code_snapshots};

/// How many names a message lists.
const LISTED_MAX: usize = 5;

/// The limits of `--ignore`, whose patterns the report adds to every task.
const IGNORED_MAX: usize = 32;
const IGNORED_BYTES_MAX: usize = 1 << 10;

pub(crate) fn reproduce(
    backend: &impl RunBackend,
    request: ReproduceRequest,
    mode: StartMode,
) -> Result<StartedRun, Error> {
    let original = request.original;
    check_run_id(request.run.as_str())?;
    check_ignored(&request.ignored)?;
    let archive = backend
        .archive_if_ended(&original)?
        .ok_or_else(|| not_ended_error(&original))?;
    check_not_reproduction(&archive.manifest.record)?;
    let recording = RecordedRun::open(backend, &archive)?;
    let mut reproduction = settings(&original, &request.code, &recording)?;
    reproduction.ignored = request.ignored;
    // With changes, only cached steps run, and none of them with deployed code.
    let deployment = if reproduction.with_changes {
        None
    } else {
        deployment_of(backend, &recording.record, request.overwrite)?
    };
    let mut local = LocalFiles::of(backend, &recording, &request.inputs)?;

    // Files outside the project are shared with the original, so check them before storing
    // anything.
    let outside = OutsideFiles::of(backend, &recording, Some(&reproduction))?;
    if !request.overwrite
        && let Some(outside) = &outside
    {
        outside.check_overwrites()?;
    }

    let (mut submission, mut warnings) = restore(
        backend,
        &archive,
        &recording,
        request.code,
        request.request,
        local.as_mut(),
    )?;
    crate::references::prepare_reproduction(backend, &mut submission, &recording.record)?;
    if let Some(outside) = outside {
        warnings.extend(outside.install(backend, &mut submission.context)?);
    }

    let mut graph = submission.decode_graph()?;
    if let Some(local) = &local {
        // With changes, the pipeline that names the secrets is the user's own.
        if !reproduction.with_changes {
            local.check_secret_files(&graph, &submission.context)?;
        }
        if submission.context.fresh_directory.is_none() {
            local.check_for_copies(&graph)?;
        }
    }

    let results = prepare_replay(
        backend,
        &archive,
        &recording,
        &submission,
        &reproduction,
        &mut graph,
    )?;
    reproduction.recorded_results = Some(results);

    mark_as_reproduction(&mut submission.context, reproduction);
    submission.context.deployment = deployment;
    submission.context.submitter = request.submitter;
    submission.context.validate()?;

    submission.request = request.request;
    submission.run = request.run;
    submission.is_id_generated = request.is_id_generated;
    submission.graph = graph::encode(&graph).into();
    let launch = RunLaunch {
        submission,
        import: replayed_results::reserve_frames(&archive)?,
    };
    let started = backend.start(launch, mode)?;
    warnings.extend(started.warnings);
    Ok(StartedRun {
        warnings,
        ..started
    })
}

/// Makes the reproduction a run of the original's deployed pipeline. It then waits for the other
/// runs of its partition, and the state machine marks what it overwrites.
fn deployment_of(
    backend: &impl RunBackend,
    original: &RunRecord,
    overwrite: bool,
) -> Result<Option<RunDeployment>, Error> {
    let Some(recorded) = &original.context.deployment else {
        return Ok(None);
    };
    let name = &recorded.pipeline;
    let pipeline = backend.deployed_pipeline(name)?;
    // The state machine checks this too. But nobody should be asked for a flag that cannot help.
    if let Some(pipeline) = &pipeline {
        pipeline
            .check_may_run(name, &Vec::from_iter(recorded.versions()), None)
            .map_err(|refused| refused.error())?;
    }
    if recorded.write_stamp.is_some() && !overwrite {
        let run = &original.run_id;
        let message =
            format!("{run} has built a partition of {name}, which its steps would overwrite");
        return Err(Error::new(Code::Usage, message)
            .with_detail("if another run has built the partition since, it becomes stale")
            .with_help(format!(
                "dagmar reproduce {run} --overwrite    accepts that"
            )));
    }

    Ok(pipeline.map(|_| RunDeployment {
        pipeline: name.clone(),
        version: recorded.version,
        kept_versions: recorded.kept_versions.clone(),
        trigger: TriggerKind::Manual.into(),
        arguments: recorded.arguments.clone(),
        write_stamp: recorded.write_stamp,
        ..RunDeployment::default()
    }))
}

fn check_ignored(patterns: &[String]) -> Result<(), Error> {
    let bytes: usize = patterns.iter().map(String::len).sum();
    if patterns.len() > IGNORED_MAX || bytes > IGNORED_BYTES_MAX {
        let message =
            format!("--ignore takes at most {IGNORED_MAX} patterns and {IGNORED_BYTES_MAX} bytes");
        return Err(Error::new(Code::Usage, message).with_help("use wildcards, as in 'logs/**'"));
    }
    for pattern in patterns {
        IgnoredPaths::validate(pattern).map_err(|reason| {
            let message = format!("cannot ignore `{}`: {reason}", sanitize(pattern));
            Error::new(Code::Usage, message)
        })?;
    }
    Ok(())
}

fn settings(
    original: &RunId,
    code: &ReproducedCode,
    recording: &RecordedRun<'_>,
) -> Result<Reproduction, Error> {
    let mut reproduction = Reproduction {
        original_run_id: original.to_string(),
        ..Reproduction::default()
    };
    match code {
        ReproducedCode::Recorded {
            runs_non_idempotent,
        } => {
            reproduction.run_non_idempotent = *runs_non_idempotent;
            let steps = recording.steps()?.iter();
            let marked = steps.filter(|node| node.metadata.adoption.is_some());
            reproduction.adopted_steps = marked.map(|node| node.path.to_string()).collect();
            reproduction.adopted_steps.sort();
        }
        ReproducedCode::Changed { .. } => reproduction.with_changes = true,
    }
    Ok(reproduction)
}

/// Makes the steps that must not run again, such as approvals, return their recorded results.
/// Returns the blob in which these results are stored.
fn prepare_replay(
    backend: &impl RunBackend,
    archive: &Archive,
    recording: &RecordedRun<'_>,
    submission: &Submission,
    reproduction: &Reproduction,
    graph: &mut graph::Graph,
) -> Result<Digest, Error> {
    let is_cluster = backend.working_tree().is_none();
    replayed_results::replay_waits(graph, reproduction, is_cluster);

    let snapshot = recording.snapshots().get(submission.context.snapshot())?;
    let packages = PackageCheck::new(backend, recording, snapshot.as_deref());
    let mut recorded =
        replayed_results::collect(archive, recording, graph, reproduction, packages)?;
    recorded.forget_added_parameters(&submission.parameters);
    store_results(backend, &recorded)
}

fn store_results(backend: &impl RunBackend, recorded: &RecordedResults) -> Result<Digest, Error> {
    let bytes = recorded.to_bytes();
    let blob = Digest::of(&bytes);
    backend.store_blobs(&mut |sink| sink.put_bytes(blob, bytes.clone()))?;
    Ok(blob)
}

fn mark_as_reproduction(context: &mut RunContext, reproduction: Reproduction) {
    context.reproduction = Some(reproduction);
    context.tracker = None;
    context.notifier = None;
    context.transfer = None;
}

/// Returns a submission with the requested code and the recorded input files, and warnings.
fn restore(
    backend: &impl RunBackend,
    archive: &Archive,
    recording: &RecordedRun<'_>,
    code: ReproducedCode,
    request: RequestId,
    local: Option<&mut LocalFiles>,
) -> Result<(Submission, Vec<String>), Error> {
    match code {
        ReproducedCode::Recorded { .. } => {
            let graph = graph::encode(&images::pinned_graph(archive.run_log()?, None)?).into();
            let mut submission = Submission::from_record(recording.record.clone(), graph, request);
            environments::pin(backend, archive.run_log()?, &mut submission)?;
            let warnings = restore_recorded(backend, archive, recording, &mut submission, local)?;
            Ok((submission, warnings))
        }
        ReproducedCode::Changed {
            mut submission,
            recorded_inputs,
        } => {
            let warnings =
                restore_changed(backend, recording, &mut submission, &recorded_inputs, local)?;
            Ok((*submission, warnings))
        }
    }
}

/// Gives a submission the recorded code and input files, and returns warnings.
fn restore_recorded(
    backend: &impl RunBackend,
    archive: &Archive,
    recording: &RecordedRun<'_>,
    submission: &mut Submission,
    local: Option<&mut LocalFiles>,
) -> Result<Vec<String>, Error> {
    let record = &recording.record;
    let graph = submission.decode_graph()?;
    let run = &record.run_id;
    let context = &mut submission.context;
    let mut warnings = Vec::from_iter(edited_code_warning(record));
    let ran_in_copies = context.code_snapshot.is_some();
    if ran_in_copies && code_snapshots::pin_steps(context, archive.run_log()?)? {
        warnings.push(format!(
            "{run} was retried: each step uses the code that it originally ran with"
        ));
    } else if record.generation > 0 {
        warnings.push(format!(
            "{run} was retried: all steps use the code of the last retry"
        ));
    }

    if ran_in_copies {
        code_snapshots::use_recorded(backend, run, context)?;
        // A copy of the project contains only the snapshot, so there is nothing more to restore.
        // The exception is a run that was transferred from another machine: its first steps ran
        // there in place, and may have read further files.
        if context.transfer.is_none() {
            return Ok(warnings);
        }
    }

    let mut files = ProjectFiles::of_run(backend, recording, context)?;
    let will_run_in_copies = ran_in_copies || backend.working_tree().is_none();
    if will_run_in_copies {
        warnings.push(format!(
            "steps of {run} shared a directory, but now run in copies of the project: only \
             artifacts pass between them"
        ));
    }

    files.add_inputs(recording)?;
    let replaced = record.context.replaced_snapshots.iter();
    let written: Vec<&Path> = replaced
        .flat_map(|snapshot| &snapshot.written_paths)
        .map(Path::new)
        .collect();
    if !written.is_empty() {
        files.reset(recording, written.iter().copied())?;
        let names = list(written.into_iter().map(display_path));
        warnings.push(format!(
            "leaving out what changed while steps of {run} were running: {names}"
        ));
    }
    warnings.extend(files.install(backend, recording, &graph, context, local)?);
    Ok(warnings)
}

fn edited_code_warning(record: &RunRecord) -> Option<String> {
    let edits = record.context.project_edits.iter();
    let names = ProjectEdit::names(edits.filter(|edit| edit.is_code));
    if names.is_empty() {
        return None;
    }
    Some(format!(
        "{} changed during {}, so its steps may have run other code than was recorded",
        list(names.into_iter().map(sanitize)),
        record.run_id
    ))
}

/// Adds the recorded input files to a submission with newer code, and returns warnings.
fn restore_changed(
    backend: &impl RunBackend,
    recording: &RecordedRun<'_>,
    submission: &mut Submission,
    recorded_inputs: &[String],
    local: Option<&mut LocalFiles>,
) -> Result<Vec<String>, Error> {
    let patterns = recorded_inputs
        .iter()
        .map(|text| parse_input_pattern(text))
        .collect::<Result<Vec<_>, _>>()?;
    let graph = submission.decode_graph()?;
    let context = &mut submission.context;
    let Some(current) = context.snapshot() else {
        return Err(
            Error::new(Code::BadProject, "the working tree has no snapshot")
                .with_detail("steps that try changes never run in the working tree itself")
                .with_help("add files that no step needs to .gitignore"),
        );
    };

    let mut files = ProjectFiles::of_working_tree(backend, recording, current)?;
    let recorded = load_snapshot(backend, recording, recording.last_snapshot())?;
    files.take_from(&recorded, &patterns);
    let original = &recording.record.context;
    let began_in_place = original.code_snapshot.is_none() || original.transfer.is_some();
    if began_in_place {
        files.undo_writes(recording)?;
        files.add_inputs_not_in(recording, &recorded)?;
    }
    files.install(backend, recording, &graph, context, local)
}

fn parse_input_pattern(text: &str) -> Result<PathPattern, Error> {
    PathPattern::new(text).map_err(|reason| {
        let message = format!("invalid pattern of recorded inputs `{}`", sanitize(text));
        Error::new(Code::Usage, message).caused_by(reason)
    })
}

/// Makes a retry use the recorded code. A run that ran in place continues in a fresh directory if
/// the user has passed `--original`, or if the run did not run in this working tree.
pub(crate) fn use_recorded_code(
    backend: &impl RunBackend,
    run: &RunId,
    context: &mut RunContext,
    wants_original: bool,
) -> Result<(), Error> {
    let Some(tree) = backend.working_tree() else {
        return code_snapshots::use_recorded(backend, run, context);
    };
    let is_own = tree.is_own(run);
    if !is_own {
        remove_destinations(context);
    }
    if context.code_snapshot.is_some() {
        return code_snapshots::use_recorded(backend, run, context);
    }

    let lacks_pipeline =
        || context.pipeline_digest.is_some() && !tree.root().join(&context.pipeline_file).is_file();
    let is_foreign = !is_own || lacks_pipeline();
    match context.in_place_snapshot {
        None if !is_own => {
            let help = format!("dagmar retry {run} FILE    retries with that pipeline");
            return Err(no_snapshot_error(run).with_help(help));
        }
        None if wants_original => return Err(no_snapshot_error(run)),
        Some(files) if wants_original || is_foreign => {
            let files = Some(files);
            context.fresh_directory = Some(FreshDirectory {
                files,
                ..FreshDirectory::default()
            });
        }
        _ => {}
    }
    Ok(())
}

/// Fails if a retry with somebody else's recorded pipeline would get secrets from the user's files.
pub(crate) fn check_secret_files_of_retry(
    backend: &impl RunBackend,
    run: &RunId,
    recorded: &Submission,
) -> Result<(), Error> {
    if backend.working_tree().is_none_or(|tree| tree.is_own(run)) {
        return Ok(());
    }
    let help = format!("dagmar retry {run} FILE --config CONFIG    retries with your own files");
    check_no_secret_files(recorded, &help)
}

/// Fails, with this `help`, if somebody else's pipeline would get secrets from the user's files.
pub fn check_no_secret_files(recorded: &Submission, help: &str) -> Result<(), Error> {
    let graph = recorded.decode_graph()?;
    match unconfined_secret_files(&graph, &recorded.context).first() {
        Some(file) => Err(foreign_secrets_error(file).with_help(help)),
        None => Ok(()),
    }
}

/// Removes the places to which a run is delivered. Another user's record could name any local
/// directory, or any address, which would then be contacted with the caller's credentials.
pub fn remove_destinations(context: &mut RunContext) {
    context.tracker = None;
    context.notifier = None;
    context.run_log_store = None;
    context.catalog = None;
}

/// Adds the recorded inputs and the files of kept steps to the fresh directory of a retry, and
/// returns warnings.
pub(crate) fn restore_for_retry(
    backend: &impl RunBackend,
    recording: &RecordedRun<'_>,
    plan: &RetryPlan,
    submission: &mut Submission,
) -> Result<Vec<String>, Error> {
    let graph = submission.decode_graph()?;
    let mut files = ProjectFiles::of_run(backend, recording, &submission.context)?;
    files.add_inputs(recording)?;
    let mut has_untraced = false;
    for step in recording.tasks()? {
        if step.node.status == NodeStatus::Succeeded && !plan.discards(&step.node.path) {
            files.add_writes(step)?;
            has_untraced |= step.complete_trace().is_none();
        }
    }

    let mut warnings = vec!["using the recorded code in a temporary directory".to_owned()];
    if has_untraced {
        warnings
            .push("  of kept steps that were not traced, only the artifacts are there".to_owned());
    }

    warnings.extend(edited_code_warning(&recording.record));
    let mut local = LocalFiles::of(backend, recording, &[])?;
    if let Some(local) = &mut local {
        // The steps that have not run yet have no traces, and may need the repository.
        local.add_enclosing_repository();
        if !local.is_own_run {
            let run = &recording.record.run_id;
            warnings.push(format!(
                "  it gets none of your files; `dagmar retry {run} FILE` runs in your project"
            ));
        }
    }
    let context = &mut submission.context;
    warnings.extend(files.install(backend, recording, &graph, context, local.as_mut())?);
    if let Some(outside) = OutsideFiles::of(backend, recording, None)? {
        warnings.extend(outside.install(backend, &mut submission.context)?);
    }
    Ok(warnings)
}

/// A reproduction has results that its steps did not produce, so nothing may build on it.
pub fn check_not_reproduction(record: &RunRecord) -> Result<(), Error> {
    let Some(reproduction) = &record.context.reproduction else {
        return Ok(());
    };
    let original = shell_quote(&sanitize(&reproduction.original_run_id));
    let flag = if reproduction.with_changes {
        " --with-changes"
    } else {
        ""
    };

    Err(Error::new(
        Code::Usage,
        format!("{} is a reproduction of {original}", record.run_id),
    )
    .with_help(format!(
        "dagmar reproduce{flag} {original}    starts another one"
    )))
}

/// Loads a snapshot without which a run cannot start again.
fn load_snapshot(
    blobs: &dyn BlobSource,
    recording: &RecordedRun<'_>,
    root: Option<Digest>,
) -> Result<Tree, Error> {
    let run = &recording.record.run_id;
    match Tree::load_root(blobs, root.ok_or_else(|| no_snapshot_error(run))?) {
        Err(error) if is_unavailable(&error) => Err(code_snapshots::missing_snapshot_error(run)),
        loaded => loaded,
    }
}

fn no_snapshot_error(run: &RunId) -> Error {
    Error::new(Code::FilesMissing, format!("{run} has no code snapshot"))
        .with_detail("its project exceeded the limits of a snapshot")
        .with_help(format!(
            "dagmar run --from {run}    starts a new run with the current files"
        ))
}

/// Whether a tool derives a file from others, and stamps it with their times or inodes. Such a file
/// differs in every copy of a project, so it is not a result.
fn is_derived(path: &Path) -> bool {
    path.ends_with(".git/index") || path.iter().any(|name| name == BYTECODE_DIR)
}

/// Formats items for a message: `a, b, c, d, e and 3 more`. The text is empty if there are none.
fn list<T: ToString>(items: impl IntoIterator<Item = T>) -> String {
    list_up_to(LISTED_MAX, items)
}

fn list_up_to<T: ToString>(count: usize, items: impl IntoIterator<Item = T>) -> String {
    let mut items = items.into_iter();
    let listed: Vec<String> = items
        .by_ref()
        .take(count)
        .map(|item| item.to_string())
        .collect();
    match items.count() {
        0 => listed.join(", "),
        more => format!("{} and {more} more", listed.join(", ")),
    }
}
