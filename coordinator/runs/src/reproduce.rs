//! Reproduce: a new run with the pipeline, parameters, code and images of an ended one.

use std::collections::BTreeSet;

use dagmar_api::{ReproduceRequest, StartMode, StartedRun};
use dagmar_common::error::{Code, Error};
use dagmar_common::graph::{self, Graph};
use dagmar_common::ids::{Digest, check_run_id};
use dagmar_common::record::Submission;
use dagmar_storage::code_snapshot::SnapshotTexts;
use dagmar_storage::{
    BlobSource, InputComparison, InputContext, InputFingerprints, MODIFIED_DURING_RUN,
    PACKAGE_PREFIX, PYTHON_PREFIX, UpstreamArtifacts,
};

use crate::archive::Archive;
use crate::blobs;
use crate::retry::not_ended_error;
use crate::{RunBackend, RunLaunch, WorkingTree, code_snapshots, images};

pub(crate) fn reproduce(
    backend: &impl RunBackend,
    request: ReproduceRequest,
    mode: StartMode,
) -> Result<StartedRun, Error> {
    let ReproduceRequest { request, original, run, is_id_generated, submitter } = request;
    check_run_id(run.as_str())?;
    let archive = backend.archive_if_ended(&original)?.ok_or_else(|| not_ended_error(&original))?;
    let record = &archive.manifest.record;
    let mut graph = images::pinned_graph(archive.run_log()?, None)?;
    // A cache hit would prove nothing.
    graph.tasks.iter_mut().for_each(|task| task.cache = None);
    let recorded = Submission::from_record(record.clone(), graph::encode(&graph).into(), request);
    let mut submission = Submission { run, is_id_generated, ..recorded };
    submission.context.submitter = submitter;

    let mut warnings = Vec::new();
    if code_snapshots::pin_steps(&mut submission.context, archive.run_log()?)? {
        warnings.push(format!(
            "{original} was retried: each step uses the code that it originally ran with"
        ));
    } else if record.generation > 0 {
        warnings.push(format!("{original} was retried: all steps use the code of the last retry"));
    }
    code_snapshots::use_recorded(backend, &original, &mut submission.context)?;
    if record.context.in_place_snapshot.is_some() && submission.context.code_snapshot.is_none() {
        return Err(code_snapshots::missing_snapshot_error(&original));
    }
    if let Some(tree) = backend.working_tree().filter(|_| record.context.code_snapshot.is_none()) {
        let exported = submission.context.code_snapshot;
        warnings.extend(check_inputs(tree, backend, &archive, &graph, exported)?);
    }
    let started = backend.start(RunLaunch { submission, import: None }, mode)?;
    warnings.extend(started.warnings);
    Ok(StartedRun { warnings, ..started })
}

/// Refuses a run that ran in place if its inputs differ in the working tree, or in the snapshot
/// that was `exported` later. Returns the differences that are tolerated.
fn check_inputs(
    tree: &dyn WorkingTree,
    store: &dyn BlobSource,
    archive: &Archive,
    graph: &Graph,
    exported: Option<Digest>,
) -> Result<Vec<String>, Error> {
    let (record, old) = (&archive.manifest.record, archive.sources()?);
    let values = record.initial_parameters.iter().chain(&record.final_parameters);
    let input_context =
        InputContext::new(&record.context.pipeline_file, values).with_composite_bindings(graph);
    let input_context = input_context.with_environment(tree.environment(graph)?);
    let new = blobs::snapshot_fingerprints(exported, store)?;
    let new = new.unwrap_or_else(|| {
        InputFingerprints::read(tree.root(), graph.tasks.iter(), &input_context, &old)
    });
    let texts = SnapshotTexts::load(store, exported);
    let text = |path: &str, blob: Option<Digest>| match exported {
        Some(_) => texts.read(blob?),
        None => dagmar_storage::read_text_file(&tree.root().join(path)),
    };
    let comparison = InputComparison::new([&old, &new], &input_context, &text);
    let artifacts = UpstreamArtifacts::for_rerun(graph);
    let changed = graph.steps().flat_map(|(path, task)| {
        comparison.changed_inputs(task, &|file| artifacts.provides(file, &path, task))
    });
    let mut tolerated = Vec::new();
    for input in changed.collect::<BTreeSet<_>>() {
        if exported.is_some() && !input.starts_with("file ") {
            // Another machine has its own variables, secrets and packages.
        } else if input.starts_with(PACKAGE_PREFIX) || input.starts_with(PYTHON_PREFIX) {
            tolerated.push(format!("  changed since: {input}"));
        } else if let Some(file) = input.strip_suffix(MODIFIED_DURING_RUN) {
            tolerated.push(format!(
                "  using the current version of {file}, which changed during that run"
            ));
        } else {
            let message = format!("{input} has changed since {} ran", record.run_id);
            return Err(Error::new(Code::BadProject, message)
                .with_detail("the run used the files in this directory and has no code snapshot")
                .with_help("revert the changes, for example with git")
                .with_help("dagmar run --isolated    starts a new run with a code snapshot"));
        }
    }
    Ok(tolerated)
}
