//! A state machine with entries applied by hand, and the leases that each of them grants.

use std::sync::Arc;

use dagmar_scheduler::command::{SubmitRun, WorkerHello};
use dagmar_state_machine::State;
use dagmar_state_machine::command::{Command, CommandBatch, LogPosition};
use dagmar_state_types::effect::{ApplyOutput, Effect};
use dagmar_state_types::payload::{Payload, encode_parameters};
use dagmar_types::graph::{
    self, ExecutionGuarantees, Function, Graph, NodeKind, Resources, SectionBuilder, Task,
    TaskCommand as Line,
};
use dagmar_types::ids::{
    Fence, Incarnation, LogIndex, RequestId, RunId, Session, TaskNo, Term, WorkerId, WorkerNo,
};
use dagmar_types::lease::HeldFence;
use dagmar_types::time::{LogTime, Span, WallTime};
use dagmar_types::value::Value;

pub const LOST_AFTER: Span = Span::from_secs(60);

pub struct StateFixture {
    pub state: State,
    pub now: LogTime,
    /// The results of the last entry.
    pub applied: ApplyOutput,
    index: u64,
    sessions: u64,
    runs: u64,
}

impl StateFixture {
    pub fn new() -> Self {
        let state = State::new();
        let applied = ApplyOutput::default();
        let mut fixture = StateFixture {
            state,
            now: LogTime(1),
            applied,
            index: 0,
            sessions: 0,
            runs: 0,
        };
        fixture.apply(vec![Command::leader_up()]);
        fixture
    }

    /// Applies one entry with these commands, and returns its grants.
    pub fn apply(&mut self, commands: Vec<Command>) -> Vec<(WorkerNo, Fence)> {
        self.index += 1;
        let position = LogPosition {
            index: LogIndex(self.index),
            term: Term(1),
        };
        let batch = CommandBatch {
            term: Term(1),
            at: self.now,
            wall: WallTime(0),
            commands,
        };
        self.applied.clear();
        self.state.apply(position, batch, &mut self.applied);
        let granted = self
            .applied
            .effects
            .iter()
            .filter_map(|effect| match effect {
                Effect::Start { worker, fence } => Some((*worker, *fence)),
                _ => None,
            });
        granted.collect()
    }

    /// Lets a worker send a hello with the fences that it holds, and makes it ready.
    pub fn register(
        &mut self,
        worker: WorkerId,
        incarnation_number: u64,
        held: Vec<HeldFence>,
    ) -> Vec<(WorkerNo, Fence)> {
        self.register_with_cpus(worker, incarnation_number, held, 1_000)
    }

    pub fn register_with_cpus(
        &mut self,
        worker: WorkerId,
        incarnation_number: u64,
        held: Vec<HeldFence>,
        cpu_millis: u32,
    ) -> Vec<(WorkerNo, Fence)> {
        let incarnation = Incarnation {
            number: incarnation_number,
            nonce: incarnation_number,
        };
        self.sessions += 1;
        let session = Session(self.sessions);
        let hello = WorkerHello {
            worker,
            incarnation,
            name: format!("worker-{}", worker.0),
            cpu_millis,
            labels: Vec::new(),
            held,
            local_session: None,
            lost_after: Some(LOST_AFTER),
            ..WorkerHello::default()
        };
        let ready = Command::WorkerReady {
            worker,
            incarnation,
            session,
            reacquire: Vec::new(),
        };
        self.apply(vec![Command::Hello(hello), ready])
    }

    /// Submits a run of one process.
    pub fn submit(&mut self, guarantees: ExecutionGuarantees) -> Vec<(WorkerNo, Fence)> {
        self.submit_steps(1, guarantees)
    }

    /// Submits a run of `steps` independent processes.
    pub fn submit_steps(
        &mut self,
        steps: u32,
        guarantees: ExecutionGuarantees,
    ) -> Vec<(WorkerNo, Fence)> {
        self.submit_with_cpus(steps, guarantees, 1_000)
    }

    /// Submits a run of independent processes with a given CPU requirement.
    pub fn submit_with_cpus(
        &mut self,
        steps: u32,
        guarantees: ExecutionGuarantees,
        cpu_millis: u32,
    ) -> Vec<(WorkerNo, Fence)> {
        self.runs += 1;
        self.apply(vec![Command::Submit(submission(
            self.runs, steps, guarantees, cpu_millis,
        ))])
    }
}

/// A submission of `steps` independent processes.
pub fn submission(
    number: u64,
    steps: u32,
    guarantees: ExecutionGuarantees,
    cpu_millis: u32,
) -> SubmitRun {
    let mut graph = Graph {
        name: "desk".into(),
        ..Graph::default()
    };
    graph.tasks.push(Task {
        function: Function::Process(Line::Argv(vec!["true".into()])),
        max_attempts: 1,
        backoff: None,
        time_limit: None,
        resources: Resources { cpu_millis },
        guarantees,
        mutex: None,
        ..Task::default()
    });
    let mut section = SectionBuilder::default();
    for step in 0..steps {
        section.node(&format!("s{step}"), NodeKind::Task(TaskNo(0)), true);
    }

    graph.sections.push(section.finish());
    let no_parameters: [(Arc<str>, Value); 0] = [];
    SubmitRun {
        request: RequestId(number.into()),
        run: RunId::new(&format!("run-{number}")),
        is_generated_id: false,
        tag: String::new(),
        graph: Payload::Inline(graph::encode(&graph.finish())),
        parameters: Payload::Inline(encode_parameters(&no_parameters)),
        context: Default::default(),
        history: Default::default(),
    }
}

/// A state in which only this worker is ready.
pub fn state_with_worker(worker: WorkerId) -> State {
    let mut fixture = StateFixture::new();
    fixture.register(worker, 1, Vec::new());
    fixture.state
}
