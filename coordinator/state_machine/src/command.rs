//! The commands of the log. Nothing else changes the state.
//!
//! Services and the leader propose commands, and every replica applies them. The state may change
//! in between, so many carry a token by which `apply` recognises a duplicate or an outdated
//! command: a request id, a fence, a worker's session, or the number of a request to the leader
//! (`ticket`).

use bincode::{Decode, Encode};
use dagmar_automation::command::AutomationCommand;
use dagmar_interpreter::rules::NodeDecision;
use dagmar_run_log::ApprovalDecision;
use dagmar_scheduler::command::{
    ImportRun, ObservedPool, RetryStep, SubmitRun, WorkerHello, fences_size,
};
use dagmar_scheduler::namespaces::NamespaceChange;
use dagmar_scheduler::query::{PendingApproval, WaitVerdict};
use dagmar_state_types::payload::{Payload, StagedChunk};
use dagmar_state_types::ruleset::Ruleset;
use dagmar_types::encoding::encode;
use dagmar_types::ids::{
    ClusterId, Digest, Fence, Incarnation, LogIndex, RequestId, RunId, RunNo, Session, Term,
    WorkerId,
};
use dagmar_types::lease::{BarrierNotice, Outcome, ReturnedLease, StepRequests};
use dagmar_types::namespace::{DESCRIPTION_BYTES_MAX, Namespace};
use dagmar_types::pool::RateSetting;
use dagmar_types::rule_level::{LEVEL_MIN, TEST_LEVEL};
use dagmar_types::time::{LogTime, WallTime};

use crate::audit::AuditRecord;
use crate::members::{Authorization, MemberChange};
use crate::requests::RequestKey;

/// One entry of the log: all commands that arrived while the previous entry was being written.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct CommandBatch {
    /// The term of the proposing leader. If the entry has another term, the whole batch is dropped.
    pub term: Term,
    pub at: LogTime,
    /// Wall time, for display, for the deadlines of pipelines and for steps that wait for a time.
    pub wall: WallTime,
    pub commands: Vec<Command>,
}

/// The position of a batch in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogPosition {
    pub index: LogIndex,
    pub term: Term,
}

/// Variants are stored by their position, so new ones go at the end.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Command {
    /// The first command of every leader; each worker is suspended until it is ready under this
    /// leader.
    LeaderUp(Box<Ruleset>),
    /// Another turn of the agenda, with no change of its own.
    Continue,
    /// A chunk of a payload too large for one entry.
    Stage {
        namespace: Namespace,
        chunk: StagedChunk,
    },
    Submit(SubmitRun),
    Import(Box<ImportRun>),
    Cancel {
        namespace: Namespace,
        request: RequestId,
        run: RunId,
        reason: String,
    },
    /// While a run is paused, none of its trials gets a worker.
    Pause {
        namespace: Namespace,
        request: RequestId,
        run: RunId,
        /// The user who pauses the run; None resumes it.
        by: Option<String>,
    },
    RetryStep(RetryStep),
    /// A worker is new, or its incarnation, capacity, health or fences differ from the state.
    Hello(WorkerHello),
    /// Ignored for another incarnation, or for a session older than the worker's latest.
    WorkerReady {
        worker: WorkerId,
        incarnation: Incarnation,
        session: Session,
        /// Fences that the worker still holds although they have expired. It reacquires each trial
        /// that was not granted to another worker.
        reacquire: Vec<Fence>,
    },
    WorkerSuspended {
        worker: WorkerId,
        session: Session,
    },
    WorkerLost {
        worker: WorkerId,
        /// Leases that this leader knows to have started, and those it never sent.
        started: Vec<Fence>,
        unsent: Vec<Fence>,
    },
    Outcomes {
        worker: WorkerId,
        outcomes: Vec<Outcome>,
    },
    /// Ignored for another incarnation: the newer one may be running what the older one returns.
    Returned {
        worker: WorkerId,
        incarnation: Incarnation,
        returned: Vec<ReturnedLease>,
    },
    /// The history has changed, and has the archives of these runs, which leave the state. The reply
    /// has the new `HistoryPosition`.
    Archived {
        namespace: Namespace,
        runs: Vec<RunNo>,
    },
    /// While on, the worker gets no new leases and returns those that have not started.
    Drain {
        worker: WorkerId,
        enabled: bool,
    },
    /// The worker will not come back under this id; its leases end, and its certificate is revoked.
    RemoveWorker {
        worker: WorkerId,
    },
    /// The first command of a cluster that was restored from a backup.
    Restored {
        cluster: ClusterId,
    },
    /// The leader's decision for a node: see [`NodeDecision`].
    Decided {
        run: RunNo,
        /// The row of the node, and the number of the decision request.
        node: u32,
        ticket: u64,
        decision: NodeDecision,
    },
    /// Records the call that proposed the preceding command of the same entry. The reply is
    /// `Dropped`, and nothing is recorded, unless that command took effect.
    AuditChange(Box<AuditRecord>),
    /// Records calls that changed nothing in the state.
    Audit(Vec<AuditRecord>),
    /// The store has the audit records before this position.
    AuditStored {
        position: u64,
    },
    /// Changes the members or their tokens.
    Member(Box<MemberChange>),
    /// Defines or resizes a pool, or removes it (None). Trials keep the slots that they hold.
    SetPool {
        namespace: Namespace,
        name: String,
        size: Option<u32>,
        /// None keeps the rate that the pool has.
        rate: Option<RateSetting>,
    },
    /// The command that [`TEST_LEVEL`] adds. It does nothing.
    TestOnly,
    Namespace {
        namespace: Namespace,
        change: NamespaceChange,
    },
    /// A member's change. It is refused if the member has lost access since its call was allowed.
    Authorized {
        by: Box<Authorization>,
        command: Box<Command>,
    },
    /// The step with this lease has saved a checkpoint. The state records only that the store has
    /// one, so further checkpoints need no command.
    Checkpointed {
        fence: Fence,
    },
    /// Only for a local run whose host has rebooted. The steps that ended after the entry `synced`
    /// run again, because their files may be lost.
    DiscardResults {
        run: RunId,
        synced: LogIndex,
    },
    /// While on, only the children of live runs are accepted as new runs, and due runs stay due.
    Maintenance {
        enabled: bool,
    },
    /// The leader's answer to a run that waits for its references: encoded `ResolvedReferences`,
    /// or the reason with which the run fails.
    SupplyReferences {
        run: RunNo,
        outcome: Result<Payload, String>,
    },
    /// Tells the scheduler of a local run about a pool that it shares with other runs.
    ObservePool(ObservedPool),
    /// A running step adds calls or items to its run.
    StepRequests {
        worker: WorkerId,
        requests: StepRequests,
    },
    /// A rank of a step with `nodes` waits for the other ranks.
    AtBarrier {
        worker: WorkerId,
        notice: BarrierNotice,
    },
    /// Tells the scheduler of a local run what the waiting steps of other runs keep from it.
    ObserveOtherRuns(WaitVerdict),
    Automation(AutomationCommand),
}

impl From<AutomationCommand> for Command {
    fn from(command: AutomationCommand) -> Self {
        Command::Automation(command)
    }
}

impl Command {
    /// The first command of a leader of this build.
    pub fn leader_up() -> Self {
        Command::LeaderUp(Box::new(Ruleset::current()))
    }

    /// A user's decision on an approval.
    pub fn decide_approval(approval: &PendingApproval, decision: ApprovalDecision) -> Self {
        Command::Decided {
            run: approval.run,
            node: approval.node,
            ticket: approval.ticket,
            decision: NodeDecision::Approval(decision),
        }
    }

    /// Makes the command depend on the caller's access at the time when it is applied, unless it
    /// only does the coordinator's bookkeeping for the call.
    pub fn on_behalf_of(self, caller: &Authorization) -> Command {
        let is_bookkeeping = matches!(
            self,
            Command::Stage { .. }
                | Command::Archived { .. }
                | Command::Automation(AutomationCommand::AlertDone { .. })
                | Command::Audit(_)
                | Command::AuditChange(_)
        );
        if is_bookkeeping {
            return self;
        }

        Command::Authorized {
            by: Box::new(caller.clone()),
            command: Box::new(self),
        }
    }

    /// The namespace in which the names of this command are looked up. None for a submission, whose
    /// namespace is in its encoded context.
    pub(crate) fn namespace(&self) -> Option<&Namespace> {
        match self {
            Command::Stage { namespace, .. }
            | Command::Cancel { namespace, .. }
            | Command::Pause { namespace, .. }
            | Command::RetryStep(RetryStep { namespace, .. })
            | Command::Archived { namespace, .. }
            | Command::SetPool { namespace, .. } => Some(namespace),
            Command::Automation(command) => command.namespace(),
            _ => None,
        }
    }

    /// Identifies a command that a client may repeat, and that must not be applied twice. None for a
    /// submission, as above.
    pub(crate) fn request(&self) -> Option<RequestKey> {
        let digest = |parts: &[&[u8]]| Digest::of(&parts.concat());
        let (id, content) = match self {
            Command::Cancel { request, run, .. } => {
                (*request, digest(&[b"cancel\0", run.as_str().as_bytes()]))
            }
            Command::Pause {
                request, run, by, ..
            } => {
                let is_pause = u8::from(by.is_some());
                (
                    *request,
                    digest(&[b"pause\0", &[is_pause], run.as_str().as_bytes()]),
                )
            }
            Command::RetryStep(RetryStep {
                request, run, path, ..
            }) => {
                let run = run.as_str().as_bytes();
                (*request, digest(&[b"retry\0", run, b"\0", path.as_bytes()]))
            }
            Command::Automation(command) => command.request()?,
            _ => return None,
        };
        let namespace = self.namespace()?.clone();
        Some(RequestKey {
            namespace,
            id,
            content,
        })
    }

    /// The rule level that introduced this command.
    pub fn level(&self) -> u32 {
        match self {
            Command::LeaderUp(ruleset) => ruleset.level,
            Command::TestOnly => TEST_LEVEL,
            Command::Authorized { command, .. } => command.level(),
            _ => LEVEL_MIN,
        }
    }

    /// Estimates the command's encoded size in bytes; at least half of the actual size.
    pub fn estimated_size(&self) -> usize {
        const FIXED_BYTES: usize = 64;

        FIXED_BYTES
            + match self {
                // A few bytes for each constant.
                Command::LeaderUp(_) => FIXED_BYTES,
                Command::Continue
                | Command::TestOnly
                | Command::WorkerSuspended { .. }
                | Command::AuditStored { .. }
                | Command::Checkpointed { .. }
                | Command::AtBarrier { .. }
                | Command::Drain { .. }
                | Command::Maintenance { .. }
                | Command::RemoveWorker { .. }
                | Command::Restored { .. } => 0,
                Command::Archived { runs, .. } => runs.len() * size_of::<RunNo>(),
                Command::Authorized { by, command } => {
                    by.grants.namespaces.len() * FIXED_BYTES + command.estimated_size()
                }
                Command::ObserveOtherRuns(verdict) => encode(verdict).len(),
                Command::Member(change) => encode(change).len(),
                Command::Automation(command) => encode(command).len(),
                Command::SetPool { name, .. } | Command::ObservePool(ObservedPool { name, .. }) => {
                    name.len()
                }
                Command::Stage { chunk, .. } => chunk.bytes.len(),
                Command::StepRequests { requests, .. } => requests.bytes(),
                Command::Submit(submit) => submit.estimated_size(),
                Command::Import(import) => {
                    import.submit.estimated_size() + import.steps.estimated_size()
                }
                Command::Cancel { reason, run, .. } => reason.len() + run.as_str().len(),
                Command::Pause { run, by, .. } => {
                    run.as_str().len() + by.as_ref().map_or(0, String::len)
                }
                Command::DiscardResults { run, .. } => run.as_str().len(),
                Command::RetryStep(retry) => retry.run.as_str().len() + retry.path.len(),
                Command::Hello(hello) => hello.estimated_size(),
                Command::Namespace { .. } => DESCRIPTION_BYTES_MAX,
                Command::WorkerReady { reacquire, .. } => fences_size(reacquire.len()),
                Command::WorkerLost {
                    started, unsent, ..
                } => fences_size(started.len() + unsent.len()),
                Command::Outcomes { outcomes, .. } => outcomes.iter().map(Outcome::bytes).sum(),
                Command::Returned { returned, .. } => {
                    returned.iter().map(ReturnedLease::bytes).sum()
                }
                Command::SupplyReferences { outcome, .. } => outcome
                    .as_ref()
                    .map_or_else(String::len, Payload::estimated_size),
                Command::Decided { decision, .. } => decision.estimated_size(),
                Command::AuditChange(record) => record.estimated_size(),
                Command::Audit(records) => records.iter().map(AuditRecord::estimated_size).sum(),
            }
    }
}
