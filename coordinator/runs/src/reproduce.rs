//! Reproduce: a new run with the pipeline, parameters, code and images of an ended one.

use dagmar_api::{ReproduceRequest, StartMode, StartedRun};
use dagmar_common::error::Error;
use dagmar_common::graph::{self};
use dagmar_common::ids::check_run_id;
use dagmar_common::record::Submission;

use crate::retry::not_ended_error;
use crate::{RunBackend, RunLaunch, code_snapshots, images};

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
    let started = backend.start(RunLaunch { submission, import: None }, mode)?;
    warnings.extend(started.warnings);
    Ok(StartedRun { warnings, ..started })
}
