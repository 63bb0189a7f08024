//! Reproduce: a new run with the pipeline, parameters, code and images of an ended one.

use std::collections::BTreeSet;

use dagmar_api::{ReproduceRequest, StartMode, Started};
use dagmar_common::error::{Code, Error};
use dagmar_common::graph::{self, Graph};
use dagmar_common::ids::{Digest, check_run_id};
use dagmar_common::record::Submission;
use dagmar_storage::{
    InputComparison, InputContext, InputFingerprints, PACKAGE, PYTHON, UpstreamArtifacts,
    WRITTEN_MEANWHILE,
};

use crate::archive::Archive;
use crate::blobs::{self, BlobSource};
use crate::retry::not_ended;
use crate::{Backend, Launch, WorkingTree, images, snapshots};

pub(crate) fn reproduce(
    backend: &impl Backend,
    request: ReproduceRequest,
    mode: StartMode,
) -> Result<Started, Error> {
    let ReproduceRequest { request, original, run, generated, submitter } = request;
    check_run_id(run.as_str())?;
    let archive = backend.ended(&original)?.ok_or_else(|| not_ended(&original))?;
    let record = &archive.manifest.record;
    let mut graph = images::pinned_graph(archive.run_log()?, None)?;
    // A cache hit would prove nothing.
    graph.tasks.iter_mut().for_each(|task| task.cache = false);
    let recorded = Submission::from_record(record.clone(), graph::encode(&graph).into(), request);
    let mut submission = Submission { run, generated, ..recorded };
    submission.context.submitter = submitter;

    let mut warnings = Vec::new();
    if snapshots::pin_steps(&mut submission.context, archive.run_log()?)? {
        warnings.push(format!("{original} was retried: each step gets the files that it had"));
    } else if record.generation > 0 {
        warnings.push(format!("{original} was retried: all steps get the files of its last retry"));
    }
    snapshots::use_recorded(backend, &original, &mut submission.context)?;
    if record.context.exported_snapshot.is_some() && submission.context.code_snapshot.is_none() {
        return Err(snapshots::missing(&original));
    }
    if let Some(tree) = backend.working_tree().filter(|_| record.context.code_snapshot.is_none()) {
        let exported = submission.context.code_snapshot;
        warnings.extend(check_inputs(tree, backend, &archive, &graph, exported)?);
    }
    let started = backend.start(Launch { submission, import: None }, mode)?;
    warnings.extend(started.warnings);
    Ok(Started { warnings, ..started })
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
    let (record, then) = (&archive.manifest.record, archive.sources()?);
    let values = record.parameters_at_start.iter().chain(&record.parameters_at_end);
    let given = InputContext::new(&record.context.pipeline_file, values).through(graph);
    let given = given.beside(tree.environment(graph)?);
    let now = blobs::project(exported, &|blob| store.read_blob(blob))?;
    let now = now
        .unwrap_or_else(|| InputFingerprints::read(tree.root(), graph.tasks.iter(), &given, &then));
    let text = |path: &str, blob: Option<Digest>| match exported {
        Some(_) => dagmar_storage::text(store.read_blob(blob?).ok()?),
        None => dagmar_storage::text_of(&tree.root().join(path)),
    };
    let comparison = InputComparison::new([&then, &now], &given, &text);
    let artifacts = UpstreamArtifacts::made_again(graph);
    let changed = graph.steps().flat_map(|(path, task)| {
        comparison.differing(task, &|file| artifacts.reaches(file, &path, task))
    });
    let mut tolerated = Vec::new();
    for input in changed.collect::<BTreeSet<_>>() {
        if exported.is_some() && !input.starts_with("file ") {
            // Another machine has its own variables, secrets and packages.
        } else if input.starts_with(PACKAGE) || input.starts_with(PYTHON) {
            tolerated.push(format!("  changed since: {input}"));
        } else if let Some(file) = input.strip_suffix(WRITTEN_MEANWHILE) {
            tolerated.push(format!("  taken as it is now: {file}, which changed during that run"));
        } else {
            let message = format!("{input} is not as {} found it", record.run_id);
            return Err(Error::new(Code::BadProject, message)
                .with_detail("the run used the files of this directory, and has no code snapshot")
                .with_help("restore what has changed, for example with git")
                .with_help("dagmar run --isolated    records a snapshot of a new run"));
        }
    }
    Ok(tolerated)
}
