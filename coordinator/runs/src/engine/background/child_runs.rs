//! Starts the runs that steps of `type: run` ask for.
//!
//! Submitting a child twice is harmless, whether after an error or after a change of leader: the
//! state machine accepts only one submission for each request.

use std::io;
use std::sync::Arc;

use crossbeam_channel::Sender;
use dagmar_daemon::panics::isolate;
pub use dagmar_interpreter::query::ChildRequest;
use dagmar_interpreter::query::{DecisionKind, DecisionRequest};
use dagmar_interpreter::rules::NodeDecision;
use dagmar_raft_io::handle::{DriverStopped, NamespaceHandle};
use dagmar_state_machine::command::Command;
use dagmar_state_types::reply::Reply;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{RunId, RunNo};
use dagmar_types::lease::truncate_reason;
use dagmar_types::step_path::format_step_path;

use super::retry_queue::{self, Progress};

/// Submits runs of deployed pipelines.
pub trait ChildStarter: Send + Sync {
    /// Submits the current version, with `request.parent` in its `RunDeployment`.
    fn start_child(&self, request: ChildRequest) -> Result<RunId, Error>;
}

/// A step of `type: run` that waits for its child to start.
#[derive(Clone, Copy, PartialEq)]
struct Step {
    run: RunNo,
    node: u32,
}

/// The queue of steps that need a child. Its thread starts with the first of them.
pub struct ChildRuns {
    launcher: ChildLauncher,
    queue: Option<Sender<Step>>,
}

#[derive(Clone)]
struct ChildLauncher {
    driver: NamespaceHandle,
    /// None in a local run, where nothing is deployed.
    starter: Option<Arc<dyn ChildStarter>>,
}

impl ChildRuns {
    pub fn new(driver: NamespaceHandle, starter: Option<Arc<dyn ChildStarter>>) -> Self {
        ChildRuns {
            launcher: ChildLauncher { driver, starter },
            queue: None,
        }
    }

    pub fn enqueue(&mut self, request: &DecisionRequest) -> io::Result<()> {
        let queue = match &self.queue {
            Some(queue) => queue,
            None => {
                let launcher = self.launcher.clone();
                // The only error is that the driver has stopped, which leaves nothing to do.
                let work =
                    move |step: &Step| launcher.try_start(*step).unwrap_or(Progress::Settled);
                self.queue.insert(retry_queue::start("child runs", work)?)
            }
        };

        // The thread ends only with the driver.
        let _ = queue.send(Step {
            run: request.run,
            node: request.node,
        });
        Ok(())
    }
}

impl ChildLauncher {
    /// Starts the child or fails the step.
    fn try_start(&self, Step { run, node }: Step) -> Result<Progress, DriverStopped> {
        // The step may have been stopped, paused or served by another leader meanwhile.
        let request = self
            .driver
            .cluster()
            .read(move |state| state.decision_request(run, node))?;
        let Some(DecisionRequest {
            ticket,
            kind: DecisionKind::Child(child),
            ..
        }) = request
        else {
            return Ok(Progress::Settled);
        };

        let _span = tracing::error_span!(
            "child",
            namespace = %self.driver.namespace(),
            run = %child.parent.run_id,
            step = %format_step_path(&child.parent.step),
        )
        .entered();
        let pipeline = child.pipeline.clone();
        let reason = match &self.starter {
            None => "`type: run` needs a coordinator, such as that of `dagmar dev`".to_owned(),
            Some(starter) => match isolate(|| starter.start_child(*child)) {
                Ok(Ok(_)) => return Ok(Progress::Settled),
                // Fail instead of retrying: the namespace may be full of runs that wait for this
                // child, which would be a deadlock.
                Ok(Err(error)) if error.code == Code::NamespaceFull => error.message,
                Ok(Err(error)) if error.code.is_transient() => {
                    tracing::warn!(%pipeline, %error, "cannot start a child run, will retry");
                    return Ok(Progress::TryAgain);
                }
                Ok(Err(error)) => error.message.to_string(),
                Err(panicked) => panicked.to_string(),
            },
        };

        let reason = format!("cannot start {pipeline}: {}", truncate_reason(&reason));
        let decision = NodeDecision::Error(reason.into());
        let reply = self.driver.cluster().propose(Command::Decided {
            run,
            node,
            ticket,
            decision,
        })?;
        Ok(match reply {
            Reply::Dropped => Progress::TryAgain,
            _ => Progress::Settled,
        })
    }
}
