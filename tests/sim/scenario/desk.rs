//! A state machine with entries applied by hand, and the leases that each of them grants.

use std::sync::Arc;

use dagmar_common::graph::{
    self, ExecutionGuarantees, Function, Graph, NodeKind, TaskCommand as Line,
};
use dagmar_common::graph::{Resources, SectionBuilder, Task};
use dagmar_common::ids::{Fence, Incarnation, LogIndex, RequestId, RunId, Session, TaskNo, Term};
use dagmar_common::ids::{WorkerId, WorkerNo};
use dagmar_common::lease::HeldFence;
use dagmar_common::time::{LogTime, Span, WallTime};
use dagmar_common::value::Value;
use dagmar_coordinator_core::command::{Batch, Command, Payload, Position, Submit, WorkerHello};
use dagmar_coordinator_core::effect::{Applied, Effect};
use dagmar_coordinator_core::{State, stored};

pub const LOST_AFTER: Span = Span::from_secs(60);

pub struct Desk {
    pub state: State,
    pub now: LogTime,
    /// The results of the last entry.
    pub applied: Applied,
    index: u64,
    sessions: u64,
    runs: u64,
}

impl Desk {
    pub fn new() -> Self {
        let (state, applied) = (State::new(), Applied::default());
        let mut desk = Desk { state, now: LogTime(1), applied, index: 0, sessions: 0, runs: 0 };
        desk.apply(vec![Command::leader_up()]);
        desk
    }

    /// Applies one entry with these commands, and returns its grants.
    pub fn apply(&mut self, commands: Vec<Command>) -> Vec<(WorkerNo, Fence)> {
        self.index += 1;
        let position = Position { index: LogIndex(self.index), term: Term(1) };
        let batch = Batch { term: Term(1), at: self.now, wall: WallTime(0), commands };
        self.applied.clear();
        self.state.apply(position, batch, &mut self.applied);
        let granted = self.applied.effects.iter().filter_map(|effect| match effect {
            Effect::Start { worker, fence } => Some((*worker, *fence)),
            _ => None,
        });
        granted.collect()
    }

    /// Lets a worker send a hello with the fences that it holds, and makes it ready.
    pub fn greets(
        &mut self,
        worker: WorkerId,
        number: u64,
        held: Vec<HeldFence>,
    ) -> Vec<(WorkerNo, Fence)> {
        self.greets_with(worker, number, held, 1_000)
    }

    pub fn greets_with(
        &mut self,
        worker: WorkerId,
        number: u64,
        held: Vec<HeldFence>,
        cpu_millis: u32,
    ) -> Vec<(WorkerNo, Fence)> {
        let incarnation = Incarnation { number, nonce: number };
        self.sessions += 1;
        let session = Session(self.sessions);
        let hello = WorkerHello {
            worker,
            incarnation,
            name: format!("worker-{}", worker.0),
            cpu_millis,
            labels: Vec::new(),
            held,
            born_ready: None,
            lost_after: Some(LOST_AFTER),
            ..WorkerHello::default()
        };
        let ready = Command::WorkerReady { worker, incarnation, session, regains: Vec::new() };
        self.apply(vec![Command::Hello(hello), ready])
    }

    /// Submits a run of one process.
    pub fn submits(&mut self, care: ExecutionGuarantees) -> Vec<(WorkerNo, Fence)> {
        self.submits_many(1, care)
    }

    /// Submits a run of `steps` independent processes.
    pub fn submits_many(
        &mut self,
        steps: u32,
        care: ExecutionGuarantees,
    ) -> Vec<(WorkerNo, Fence)> {
        self.submits_large(steps, care, 1_000)
    }

    /// Submits a run of independent processes with a given CPU requirement.
    pub fn submits_large(
        &mut self,
        steps: u32,
        care: ExecutionGuarantees,
        cpu_millis: u32,
    ) -> Vec<(WorkerNo, Fence)> {
        self.runs += 1;
        self.apply(vec![Command::Submit(submission(self.runs, steps, care, cpu_millis))])
    }
}

/// A submission of `steps` independent processes.
pub fn submission(number: u64, steps: u32, care: ExecutionGuarantees, cpu_millis: u32) -> Submit {
    let mut graph = Graph { name: "desk".into(), ..Graph::default() };
    graph.tasks.push(Task {
        function: Function::Process(Line::Words(vec!["true".into()])),
        max_attempts: 1,
        backoff: None,
        time_limit: None,
        resources: Resources { cpu_millis },
        care,
        mutex: None,
        ..Task::default()
    });
    let mut section = SectionBuilder::default();
    for step in 0..steps {
        section.node(&format!("s{step}"), NodeKind::Task(TaskNo(0)), true);
    }
    graph.sections.push(section.finish());
    let none: [(Arc<str>, Value); 0] = [];
    Submit {
        request: RequestId(number.into()),
        run: RunId::new(&format!("run-{number}")),
        generated: false,
        tag: String::new(),
        graph: Payload::Inline(graph::encode(&graph.finish())),
        parameters: Payload::Inline(stored::encode_parameters(&none)),
        context: Default::default(),
    }
}

/// A state in which only this worker is ready.
pub fn greeted(worker: WorkerId) -> State {
    let mut desk = Desk::new();
    desk.greets(worker, 1, Vec::new());
    desk.state
}
