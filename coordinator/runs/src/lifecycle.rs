//! Submitting, resuming and cancelling runs.

use dagmar_api::{Reuse, StartMode, Started, SubmitRequest};
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::{RequestId, RunId, check_run_id};
use dagmar_common::record::follow::Change;
use dagmar_common::record::retry::TransferredSteps;
use dagmar_common::record::{RunState, RunStatus};
use dagmar_coordinator_core::retry::gathered;

use crate::{Backend, ImportedSteps, Launch, Recovery, reuse};

pub fn submit(backend: &impl Backend, request: SubmitRequest) -> Result<Started, Error> {
    let SubmitRequest { submission, reuse, mode } = request;
    // Run ids become directory names.
    check_run_id(submission.run.as_str())?;
    let import = match reuse {
        None => None,
        Some(Reuse::Transferred(TransferredSteps { generation, steps })) => {
            let steps = gathered(steps.into_iter());
            Some(ImportedSteps { generation, steps, inputs_verified: false })
        }
        Some(Reuse::ValidResults(source)) => {
            return reuse::submit(backend, submission, &source, mode);
        }
    };
    backend.start(Launch { submission, import }, mode)
}

pub fn resume(
    backend: &impl Backend,
    run: &RunId,
    request: RequestId,
    mode: StartMode,
) -> Result<Started, Error> {
    if let Some(started) = backend.recover(run, Recovery::Resume(mode))? {
        return Ok(started);
    }
    backend.with_run(run, |access| {
        let summary = access.summary(run)?;
        if summary.status != RunStatus::Running {
            let message = format!("{run} has ended; only paused and interrupted runs can resume");
            return Err(Error::new(Code::RunEnded, message).with_help(format!("dagmar show {run}")));
        }
        if summary.state() != RunState::Paused {
            let message = format!("{run} is neither paused nor interrupted");
            return Err(Error::new(Code::StillRunning, message)
                .with_help(format!("dagmar why {run}    shows what it waits for")));
        }
        access.pause(run, request, None)
    })?;
    Ok(Started::detached(run.clone()))
}

/// Cancels a run. No other process can record the end of an interrupted run, so this call does.
pub fn cancel(
    backend: &impl Backend,
    run: &RunId,
    request: RequestId,
    reason: &str,
) -> Result<(), Error> {
    let recovered = backend.recover(run, Recovery::Cancel { reason: reason.to_owned() })?;
    let Some(foreground) = recovered.and_then(|started| started.foreground) else {
        return backend.with_run(run, |access| access.cancel(run, request, reason));
    };
    let (changes, interrupts) = (foreground.changes(), foreground.interrupts());
    loop {
        crossbeam_channel::select! {
            recv(changes) -> change => match change {
                Ok(Change::Ended { .. }) => return foreground.finish().map(drop),
                Ok(_) => {}
                Err(_) => return Err(dagmar_api::interrupted(run)),
            },
            recv(interrupts) -> _ => return Err(dagmar_api::interrupted(run)),
        }
    }
}
