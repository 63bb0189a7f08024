//! A run in a state machine of its own, without a log, a clock or a real worker.
//!
//! The caller answers only what it can foresee, and the rest of the run waits forever. So that an
//! unanswered trial holds back nothing but its successors, there are no limits on concurrency.
//!
//! `cache_forecast` drives it for `run --dry-run`, so a dry run follows the coordinator's real
//! rules.

use dagmar_run_log::Submission;
use dagmar_scheduler::command::{HistoryLookup, SubmitRun, WorkerHello};
use dagmar_state_machine::State;
use dagmar_state_machine::command::{Command, CommandBatch, LogPosition};
use dagmar_state_types::effect::{ApplyOutput, Effect};
use dagmar_state_types::payload::{Payload, encode_parameters};
use dagmar_state_types::reply::Reply;
use dagmar_state_types::ruleset::Ruleset;
use dagmar_storage::trace::TracedResult;
use dagmar_types::graph::{self, CompositeMode, Graph, PLACEMENT_WILDCARD};
use dagmar_types::ids::{Fence, Incarnation, LogIndex, RunNo, Session, Term, WorkerId};
use dagmar_types::lease::{Outcome, TrialStatus};
use dagmar_types::limits::LOCAL_STATE_BYTES_MAX;
use dagmar_types::namespace::Namespace;
use dagmar_types::time::{LogTime, Span, WallTime};

const WORKER: WorkerId = WorkerId(1);
const TERM: Term = Term(1);
/// The largest value that a rule set allows.
const UNLIMITED: u32 = 1 << 24;

#[derive(Default)]
pub(crate) struct Rehearsal {
    state: State,
    /// The leases and decision requests that the caller has not seen. The last one is next.
    requests: Vec<Effect>,
}

impl Rehearsal {
    /// Submits the run, whose graph is `graph`. None if the state machine refuses it.
    pub fn submit(&mut self, submission: &Submission, graph: &Graph) -> Option<RunNo> {
        self.apply(Command::LeaderUp(Box::new(unlimited_ruleset())));
        self.apply(Command::Hello(unlimited_worker()));

        let mut context = submission.context.clone();
        context.namespace = Namespace::DEFAULT.to_field();
        let submit = SubmitRun {
            request: submission.request,
            run: submission.run.clone(),
            is_generated_id: submission.is_id_generated,
            tag: submission.tag.clone(),
            graph: Payload::Inline(graph::encode(&without_concurrency_limits(graph))),
            parameters: Payload::Inline(encode_parameters(&submission.parameters)),
            context: Vec::from(context.to_bytes()),
            history: HistoryLookup::default(),
        };
        match self.apply(Command::Submit(submit)) {
            Some(Reply::Submitted { number, .. }) => Some(number),
            _ => None,
        }
    }

    pub fn state(&self) -> &State {
        &self.state
    }

    /// The next `Start` or `Decide`. The consequences of an answer come before older requests, so
    /// one item of a map is followed to its end before the next one, which may write the same files.
    pub fn next_request(&mut self) -> Option<Effect> {
        self.requests.pop()
    }

    pub fn succeed(&mut self, fence: Fence, result: TracedResult) {
        let outcome = Outcome {
            fence,
            status: TrialStatus::Succeeded,
            started_at: WallTime::default(),
            duration: Span::default(),
            outputs: result.outputs,
            artifacts: result.artifacts,
            metadata: result.metadata,
            log: None,
            last_lines: "".into(),
            usage: None,
        };
        self.apply(Command::Outcomes {
            worker: WORKER,
            outcomes: vec![outcome],
        });
    }

    /// Applies a command with all of its consequences, and returns its reply.
    pub fn apply(&mut self, command: Command) -> Option<Reply> {
        let first_new = self.requests.len();
        let reply = self.apply_entry(command);
        while self.state.has_agenda() {
            self.apply_entry(Command::Continue);
        }
        // `requests` is a stack. Reverse the new ones, so that they are popped in their own order.
        self.requests[first_new..].reverse();
        reply
    }

    fn apply_entry(&mut self, command: Command) -> Option<Reply> {
        let position = LogPosition {
            index: LogIndex(self.state.last_applied().0 + 1),
            term: TERM,
        };
        // Time stands still, so no timer fires.
        let batch = CommandBatch {
            term: TERM,
            at: LogTime::default(),
            wall: WallTime::default(),
            commands: vec![command],
        };
        let mut output = ApplyOutput::default();
        self.state.apply(position, batch, &mut output);

        for effect in output.effects {
            if matches!(effect, Effect::Start { .. } | Effect::Decide { .. }) {
                self.requests.push(effect);
            }
        }
        output.replies.pop()
    }
}

fn unlimited_ruleset() -> Ruleset {
    Ruleset {
        worker_leases: UNLIMITED,
        map_frames_open: UNLIMITED,
        run_open_steps: UNLIMITED,
        namespace_open_steps: UNLIMITED,
        ..Ruleset::current().with_state_limit(LOCAL_STATE_BYTES_MAX)
    }
}

fn unlimited_worker() -> WorkerHello {
    WorkerHello {
        worker: WORKER,
        incarnation: Incarnation {
            number: 1,
            nonce: 1,
        },
        cpu_millis: u32::MAX,
        labels: vec![(PLACEMENT_WILDCARD.to_owned(), PLACEMENT_WILDCARD.to_owned())],
        resources: vec![(PLACEMENT_WILDCARD.to_owned(), u64::MAX)],
        local_session: Some(Session(1)),
        // A pool that is not defined then has any number of slots.
        enforces_pools: true,
        ..WorkerHello::default()
    }
}

/// None of these settings is part of a cache key.
fn without_concurrency_limits(graph: &Graph) -> Graph {
    let mut graph = graph.clone();
    for task in &mut graph.tasks {
        task.mutex = None;
        // Such a step is never cached, and should be listed once instead of for each rank.
        task.placement.nodes = None;
    }
    for composite in &mut graph.composites {
        if let CompositeMode::Map { max_parallel, .. }
        | CompositeMode::Parallel { max_parallel, .. } = &mut composite.mode
        {
            *max_parallel = None;
        }
    }
    graph
}
