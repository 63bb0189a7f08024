//! Alerts: what happened to a run or a pipeline, with everything that a message says about it.
//!
//! An alert is self-contained, because its run may be archived or removed before it is delivered.

use bincode::{Decode, Encode};
use dagmar_types::context::RunContext;
use dagmar_types::graph::AlertEvent;
use dagmar_types::ids::{Digest, RunId};
use dagmar_types::namespace::Namespace;
use dagmar_types::time::{Span, WallTime};

use crate::{NodeRecord, NodeStatus, RunLogEntry, RunSummary, display};

/// How many failed steps an alert lists.
const LISTED_FAILURES_MAX: usize = 10;
/// The limit of each text that comes from a submitter or a step.
const TEXT_BYTES_MAX: usize = 1_000;

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Alert {
    /// The same in every delivery, whichever leader makes it.
    pub id: String,
    pub time: WallTime,
    pub namespace: Namespace,
    pub pipeline: String,
    /// The version of a deployed pipeline.
    pub version: Option<u32>,
    pub partition: Option<String>,
    pub subject: AlertSubject,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum AlertSubject {
    Ended {
        summary: Box<RunSummary>,
        failures: StepFailures,
    },
    Approval {
        run: RunId,
        step: String,
        question: String,
    },
    Late {
        run: RunId,
        deadline: Span,
        is_queued: bool,
    },
    /// A scheduled time has no run at its deadline.
    NotStarted {
        scheduled: WallTime,
        deadline: Span,
        waits_for: String,
    },
    /// `count` scheduled times, starting at `first`, have got no run.
    Missed {
        first: WallTime,
        count: u32,
    },
    Partitions(PartitionAlert),
    /// A backfill has paused itself, because its runs keep failing.
    BackfillPaused {
        id: u64,
        reason: String,
    },
}

/// Partitions of one pipeline that have the same problem.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct PartitionAlert {
    pub problem: PartitionProblem,
    /// The names of the oldest few, such as `2026-12-01/acme`.
    pub names: Vec<String>,
    pub count: u32,
    /// When the oldest was due.
    pub due: WallTime,
    /// Why the oldest is not done.
    pub reason: String,
    /// The commands that solve the problem, without a namespace.
    pub commands: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum PartitionProblem {
    /// No build has succeeded by the deadline.
    Late,
    /// No build has started within `catch_up`.
    Missed,
    /// It is due, and waits for upstream data that nothing will build by itself.
    Stuck,
    /// It is stale, and nothing is going to rebuild it.
    Stale,
    /// It is stale, and `refresh` would rebuild it but cannot.
    RefreshBlocked,
}

impl PartitionProblem {
    pub const ALL: [PartitionProblem; 5] = [
        Self::Late,
        Self::Missed,
        Self::Stuck,
        Self::Stale,
        Self::RefreshBlocked,
    ];

    /// Whether it is one of the two forms in which a stale partition is alerted.
    pub fn is_staleness(self) -> bool {
        self.event() == AlertEvent::Stale
    }

    /// The event under `notify` that asks for such alerts.
    pub fn event(self) -> AlertEvent {
        match self {
            PartitionProblem::Late => AlertEvent::Late,
            PartitionProblem::Missed | PartitionProblem::Stuck => AlertEvent::Missed,
            PartitionProblem::Stale | PartitionProblem::RefreshBlocked => AlertEvent::Stale,
        }
    }
}

/// The first failed steps of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct StepFailures {
    /// Dot paths.
    pub steps: Vec<String>,
    /// The error line of the first step, or else the reason for its failure.
    pub error: String,
}

impl Alert {
    pub fn run(&self) -> Option<&RunId> {
        match &self.subject {
            AlertSubject::Ended { summary, .. } => Some(&summary.run_id),
            AlertSubject::Approval { run, .. } | AlertSubject::Late { run, .. } => Some(run),
            AlertSubject::NotStarted { .. }
            | AlertSubject::Missed { .. }
            | AlertSubject::Partitions(_)
            | AlertSubject::BackfillPaused { .. } => None,
        }
    }
}

impl StepFailures {
    /// Searches a run log. A composite is named only if no failed step is found.
    pub fn find(entries: impl Iterator<Item = RunLogEntry>) -> StepFailures {
        let nodes = entries.flat_map(|entry| match entry {
            RunLogEntry::Node(node) => vec![node],
            // One entry can stand for very many equal frames, so unfold no more than can be listed.
            RunLogEntry::Repeated(repeated) if repeated.status == NodeStatus::Failed => repeated
                .unfold()
                .take(LISTED_FAILURES_MAX)
                .flat_map(|(_, nodes)| nodes)
                .collect(),
            _ => Vec::new(),
        });
        let mut steps = Vec::new();
        // A composite (a node with frames) usually fails because a step inside it has failed, and
        // that step has the useful error.
        let mut composite = None;
        for node in nodes.filter(|node| node.status == NodeStatus::Failed) {
            if node.frame_count == 0 {
                steps.push(node);
            } else {
                composite = Some(node);
            }
            if steps.len() == LISTED_FAILURES_MAX {
                break;
            }
        }

        if steps.is_empty() {
            steps.extend(composite);
        }
        StepFailures {
            error: steps.first().map(error_of).unwrap_or_default(),
            steps: steps.iter().map(|step| truncated(&step.path)).collect(),
        }
    }
}

/// Identifies a failure by its step and its error line, which may name the period of its `partition`.
pub fn failure_digest(step: &str, error: &str, partition: &str) -> Digest {
    let period = partition.split('/').next().unwrap_or_default();
    Digest::of(format!("{step}\n{}", error.replace(period, "")).as_bytes())
}

fn error_of(step: &NodeRecord) -> String {
    let Some(attempt) = step.attempts.last() else {
        return truncated(&step.reason);
    };
    match attempt.error_line() {
        "" if step.reason.is_empty() => display::attempt_cause(attempt),
        "" => truncated(&step.reason),
        line => truncated(line),
    }
}

/// The scheduled time of a run. None for a retry, a copy and a backfill, which start after that
/// time by design.
pub fn own_scheduled_time(context: &RunContext, generation: u32) -> Option<WallTime> {
    let is_repeated = generation > 0
        || context.original_run_id.is_some()
        || context
            .deployment
            .as_ref()
            .is_some_and(|deployment| deployment.backfill.is_some());
    if is_repeated {
        return None;
    }
    context.scheduled_time
}

/// When a run becomes late. `limit` is the `deadline` of its pipeline.
pub fn run_deadline(
    context: &RunContext,
    generation: u32,
    submitted: WallTime,
    limit: Option<Span>,
) -> Option<WallTime> {
    let limit = limit?;
    if !is_real_run(context) {
        return None;
    }

    // Only a run that the cluster starts for an event has a ticket.
    let is_triggered = context
        .deployment
        .as_ref()
        .is_some_and(|deployment| deployment.ticket.is_some());
    let counted_from = match own_scheduled_time(context, generation) {
        // `run --from` and the rebuild of a partition have an old scheduled time. Counting from that
        // time would make the new run late before it has started.
        Some(scheduled) if !is_triggered && scheduled.plus(limit) <= submitted => submitted,
        Some(scheduled) => scheduled,
        None => submitted,
    };
    Some(counted_from.plus(limit))
}

/// False for a mocked run or a reproduction, whose results say nothing about the pipeline.
pub fn is_real_run(context: &RunContext) -> bool {
    !context.is_mocked() && context.reproduction.is_none()
}

/// Shortens a text to the length that an alert keeps.
pub fn truncated(text: &str) -> String {
    if text.len() <= TEXT_BYTES_MAX {
        return text.to_owned();
    }
    let end = (0..=TEXT_BYTES_MAX).rfind(|end| text.is_char_boundary(*end));
    format!("{}…", &text[..end.unwrap_or(0)])
}
