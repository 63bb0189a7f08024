//! The leader's thread that passes the results of ended runs to live runs. A live run needs one if
//! a parameter is a reference to the result of another run, or if a step of `type: run` returns the
//! result of its child run.
//!
//! The state machine cannot read the history, so it asks the leader. Answering twice is harmless,
//! and a new leader is asked again.

use std::io;

use crossbeam_channel::Sender;
use dagmar_daemon::panics::isolated;
use dagmar_history::cluster::blobs::ClusterBlobs;
use dagmar_interpreter::query::{DecisionKind, DecisionRequest};
use dagmar_interpreter::rules::NodeDecision;
use dagmar_raft_io::handle::{NamespaceHandle, leader_changed_error};
use dagmar_raft_io::refusals::refusal_error;
use dagmar_run_log::Submission;
use dagmar_scheduler::command::ResolvedReferences;
use dagmar_state_machine::command::Command;
use dagmar_state_types::payload::{Payload, StagedPart};
use dagmar_state_types::reply::Reply;
use dagmar_types::context::RunContext;
use dagmar_types::encoding;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{RequestId, RunId, RunNo};

use super::retry_queue::{self, Progress};
use super::{failure_reason, run_span};
use crate::engine::live_runs::{StageOutcome, stage};
use crate::{RunBackend, references};

/// What a live run waits for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ResultRequest {
    References { run: RunNo },
    ChildResult { run: RunNo, node: u32 },
}

/// Starts a thread that answers the requests of one namespace, until the returned queue is dropped.
pub fn start(
    backend: impl RunBackend,
    blobs: ClusterBlobs,
    driver: NamespaceHandle,
) -> io::Result<Sender<ResultRequest>> {
    let supplier = ResultSupplier {
        backend,
        blobs,
        driver,
    };
    retry_queue::start("run results", move |request| supplier.answer(*request))
}

struct ResultSupplier<B> {
    backend: B,
    blobs: ClusterBlobs,
    driver: NamespaceHandle,
}

impl<B: RunBackend> ResultSupplier<B> {
    /// Supplies the values, or fails whatever waits for them.
    fn answer(&self, request: ResultRequest) -> Progress {
        let (ResultRequest::References { run } | ResultRequest::ChildResult { run, .. }) = request;
        let _span = run_span(&self.driver, run).entered();
        let answered = match request {
            ResultRequest::References { run } => self.answer_references(run),
            ResultRequest::ChildResult { run, node } => self.answer_child_result(run, node),
        };

        let Err(error) = answered else {
            return Progress::Settled;
        };
        tracing::debug!(%error, "cannot pass on the result of a run, will retry");
        Progress::TryAgain
    }

    fn answer_references(&self, run: RunNo) -> Result<(), Error> {
        let cluster = self.driver.cluster();
        let Some(id) = cluster.read(move |state| state.run_awaiting_references(run))? else {
            return Ok(());
        };
        match isolated(|| self.supply_references(run, &id)) {
            Err(error) if is_permanent(&error) => self.propose(Command::SupplyReferences {
                run,
                outcome: Err(failure_reason(&error)),
            }),
            result => result,
        }
    }

    fn supply_references(&self, run: RunNo, id: &RunId) -> Result<(), Error> {
        let run_log = self.backend.with_run(id, |access| access.run_log(id))?;
        let mut submission = Submission {
            context: run_log.record.context.clone(),
            ..Submission::from_record(run_log.record, run_log.graph, RequestId::default())
        };
        let resolved = references::resolve(&self.backend, &mut submission);
        let inherited_sources =
            resolved.map_err(|error| make_permanent_for_child(error, &submission.context))?;

        let mut values = submission.parameters;
        values.retain(|(name, _)| submission.context.reference_in(name).is_some());
        let _pins = self.blobs.pin_values(&values)?;

        let context = RunContext {
            references: submission.context.references,
            inherited_sources,
            ..RunContext::default()
        };
        let bytes = encoding::encode(&ResolvedReferences { values, context });
        let outcome = Ok(self.stage(&bytes)?);
        self.propose(Command::SupplyReferences { run, outcome })
    }

    fn answer_child_result(&self, run: RunNo, node: u32) -> Result<(), Error> {
        let cluster = self.driver.cluster();
        let request = cluster.read(move |state| state.decision_request(run, node))?;
        let Some(DecisionRequest {
            ticket,
            kind:
                DecisionKind::ChildResult {
                    child,
                    is_all_python,
                },
            ..
        }) = request
        else {
            return Ok(());
        };

        let decide = |decision| {
            self.propose(Command::Decided {
                run,
                node,
                ticket,
                decision,
            })
        };
        let supplied = isolated(|| {
            let result = references::result_of_child(&self.backend, &child, run, is_all_python)?;
            let _pins = self
                .blobs
                .pin_values(&[("result".into(), result.clone())])?;
            let payload = self.stage(result.raw_json().as_bytes())?;
            decide(NodeDecision::ChildResult(payload))
        });
        match supplied {
            Err(error) if is_permanent(&error) => {
                let reason = format!(
                    "cannot take the result of {child}: {}",
                    failure_reason(&error)
                );
                decide(NodeDecision::Error(reason.into()))
            }
            result => result,
        }
    }

    /// Turns bytes into the payload of a command. Large ones are first written to the log in
    /// chunks.
    fn stage(&self, bytes: &[u8]) -> Result<Payload, Error> {
        match stage(&self.driver, StagedPart::Parameters, bytes)? {
            StageOutcome::Ready(payload) => Ok(payload),
            StageOutcome::ChunkLost => Err(leader_changed_error()),
            StageOutcome::Refused(refusal) => Err(refusal_error(refusal)),
        }
    }

    fn propose(&self, command: Command) -> Result<(), Error> {
        match self.driver.cluster().propose(command)? {
            Reply::Done => Ok(()),
            _ => Err(Error::new(Code::Busy, "the state has changed meanwhile")),
        }
    }
}

/// Whether an error fails the waiting run or step. Transient errors, such as an outage of the
/// store, are retried instead. The exception is a full namespace: it may be full of runs that wait
/// for this thread, so it might never get room.
fn is_permanent(error: &Error) -> bool {
    !error.code.is_transient() || error.code == Code::NamespaceFull
}

/// Makes "the referenced run is still running" a permanent error for a child run. The referenced
/// run may be its parent, and the two would then wait for each other forever.
fn make_permanent_for_child(mut error: Error, context: &RunContext) -> Error {
    let deployment = context.deployment.as_ref();
    let is_child = deployment.is_some_and(|deployment| deployment.parent.is_some());
    if is_child && error.code == Code::StillRunning {
        error.code = Code::Usage;
    }
    error
}
