//! Submitting, resuming and cancelling runs.
//!
//! A paused run still has an engine, and only needs a command. An interrupted run has lost the
//! process that executed it, so resuming or cancelling it starts by recovering the run.

use dagmar_api::{Cancellation, ResultReuse, StartMode, StartedRun, SubmitRequest};
use dagmar_history::ImportedSteps;
use dagmar_integrations::mlflow;
use dagmar_interpreter::retry::encode_import;
use dagmar_run_log::retry::TransferredSteps;
use dagmar_run_log::watch::RunChange;
use dagmar_run_log::{NodeRecord, RunState, RunStatus};
use dagmar_types::error::{Code, Error};
use dagmar_types::graph::{Graph, NodeKind};
use dagmar_types::ids::{RequestId, RunId, check_run_id};

use crate::{RecoveryAction, RunBackend, RunLaunch, references, use_cached};

/// Limits the generation that a client can claim for a transferred run. Each generation takes one
/// of the 65,536 epochs of fencing tokens, which a whole cluster shares.
const TRANSFERRED_GENERATION_MAX: u32 = 10_000;

pub fn submit(backend: &impl RunBackend, request: SubmitRequest) -> Result<StartedRun, Error> {
    let SubmitRequest {
        mut submission,
        reuse,
        mode,
    } = request;

    // Run ids become directory names.
    check_run_id(submission.run.as_str())?;
    mlflow::ignore_submitted_key(&mut submission.context);
    // A run that moves here keeps the values of its references, whose targets stay behind.
    if matches!(reuse, Some(ResultReuse::Transferred(_))) {
        submission.context.references.clear();
    }
    references::prepare(backend, &mut submission)?;

    let import = match reuse {
        None => None,
        Some(ResultReuse::Transferred(TransferredSteps {
            generation,
            steps,
            added_frames,
        })) => {
            if generation > TRANSFERRED_GENERATION_MAX {
                let message =
                    format!("cannot continue a run with over {TRANSFERRED_GENERATION_MAX} retries");
                return Err(Error::new(Code::Usage, message).with_help("start a new run"));
            }
            let graph = submission.decode_graph()?;
            let steps = steps
                .into_iter()
                .filter(|step| is_transferable(&graph, step));
            let steps = encode_import(steps, added_frames);
            Some(ImportedSteps { generation, steps })
        }
        Some(ResultReuse::ValidResults(source)) => {
            return use_cached::submit(backend, submission, &source, mode);
        }
    };
    backend.start(RunLaunch { submission, import }, mode)
}

/// Whether a result that a client has sent may be kept. The client could have forged it, so an
/// approval with restricted approvers has to ask again.
fn is_transferable(graph: &Graph, step: &NodeRecord) -> bool {
    let Some(last) = graph
        .resolve_path(&step.path)
        .and_then(|mut path| path.pop())
    else {
        // A section that is yet to be generated could have such an approval at this path.
        return false;
    };
    match graph.section(last.section).kind(last.node) {
        NodeKind::Wait(wait) => !graph.wait(wait).approvers().is_restricted(),
        _ => true,
    }
}

pub fn resume(
    backend: &impl RunBackend,
    run: &RunId,
    request: RequestId,
    mode: StartMode,
) -> Result<StartedRun, Error> {
    if let Some(started) = backend.recover(run, RecoveryAction::Resume(mode))? {
        return Ok(started);
    }
    backend.with_run(run, |access| {
        let summary = access.summary(run)?;
        if summary.status != RunStatus::Running {
            let message =
                format!("{run} has ended; only paused and interrupted runs can be resumed");
            return Err(Error::new(Code::RunEnded, message).with_help(format!("dagmar show {run}")));
        }

        if summary.state() != RunState::Paused {
            let message = format!("{run} is neither paused nor interrupted");
            return Err(Error::new(Code::StillRunning, message).with_help(format!(
                "dagmar why {run}    shows what the run is waiting for"
            )));
        }
        // `None` lifts the pause.
        access.pause(run, request, None)
    })?;
    Ok(StartedRun::detached(run.clone()))
}

/// Cancels a run. No other process can record the end of an interrupted run, so this call does.
pub fn cancel(
    backend: &impl RunBackend,
    run: &RunId,
    request: RequestId,
    reason: &Cancellation,
) -> Result<(), Error> {
    let recovered = backend.recover(
        run,
        RecoveryAction::Cancel {
            reason: reason.clone(),
        },
    )?;
    let Some(foreground) = recovered.and_then(|started| started.foreground) else {
        return backend.with_run(run, |access| access.cancel(run, request, reason));
    };

    // The engine now runs in this process, so stay until the run has ended and is archived.
    let changes = foreground.changes();
    let interrupts = foreground.interrupts();
    loop {
        crossbeam_channel::select! {
            recv(changes) -> change => match change {
                Ok(RunChange::Ended { .. }) => return foreground.finish().map(drop),
                Ok(_) => {}
                Err(_) => return Err(dagmar_api::interrupted_error(run)),
            },
            recv(interrupts) -> _ => return Err(dagmar_api::interrupted_error(run)),
        }
    }
}
