//! The test world: one state machine and one simulated worker.

use std::collections::BTreeMap;
use std::sync::Arc;

use dagmar_common::graph::{self, Graph};
use dagmar_common::ids::{
    Digest, Fence, Incarnation, LogIndex, RequestId, RunId, RunNo, Session, Term, WorkerId,
};
use dagmar_common::lease::{
    Ending, ExitReason, HeldAs, HeldFence, Outcome, OutputValue, OutputWay, Returned, Start,
};
use dagmar_common::record::{NodeStatus, RunStatus};
use dagmar_common::time::{LogTime, Span, WallTime};
use dagmar_common::value::Value;
use dagmar_common::view::Scope;

use crate::State;
use crate::ask::{Asked, Question, Reason, RunningTrials, why};
use crate::command::{Batch, Command, Payload, Position, RetryStep, Submit, Verdict, WorkerHello};
use crate::effect::{Applied, Effect, Refusal, Reply, RunEvent};
use crate::stored;

pub const WORKER: WorkerId = WorkerId(7);

pub struct World {
    pub state: State,
    /// Periodically restored from the state's own snapshot, and compared with the state after every
    /// entry.
    pub twin: State,
    entries: u64,
    pub time: u64,
    pub applied: Applied,
    /// Trials that the worker was told to run and has not reported.
    pub running: BTreeMap<Fence, Start>,
    /// The newest status of each node, by path.
    pub statuses: BTreeMap<(RunNo, String), NodeStatus>,
    pub ended: BTreeMap<RunNo, RunStatus>,
    /// The values that each started task saw, by path.
    pub seen: BTreeMap<String, BTreeMap<String, String>>,
    pub cancels: Vec<Fence>,
    /// Questions that the leader has to answer.
    pub questions: Vec<(RunNo, u32)>,
    /// The sections that the leader compiles, by the value that a step wrote.
    pub sections: BTreeMap<String, Graph>,
    pub answers: Vec<(Fence, bool)>,
    /// If set, collects each entry with the hash of the state after it.
    pub recording: Option<Vec<(Vec<u8>, Digest)>>,
    requests: u128,
    lives: u64,
    graphs: BTreeMap<RunNo, Graph>,
}

impl World {
    /// A world with a leader and one in-process worker.
    pub fn new(cpus: u32) -> Self {
        let mut world = World::empty();
        world.apply(vec![Command::leader_up(), Command::Hello(hello(WORKER, 1, cpus))]);
        world
    }

    pub fn empty() -> Self {
        World {
            state: State::new(),
            twin: State::new(),
            entries: 0,
            time: 0,
            applied: Applied::default(),
            running: BTreeMap::new(),
            statuses: BTreeMap::new(),
            ended: BTreeMap::new(),
            seen: BTreeMap::new(),
            cancels: Vec::new(),
            questions: Vec::new(),
            sections: BTreeMap::new(),
            answers: Vec::new(),
            recording: None,
            requests: 0,
            lives: 1,
            graphs: BTreeMap::new(),
        }
    }

    pub fn apply(&mut self, commands: Vec<Command>) -> Vec<Reply> {
        let index = LogIndex(self.state.last_applied().0 + 1);
        let (term, at) = (Term(1), LogTime(self.time));
        let wall = WallTime(1_700_000_000_000_000 + self.time as i64);
        let batch = Batch { term, at, wall, commands };
        let mut bytes = Vec::new();
        stored::encode_batch(&batch, &mut bytes);
        let read = stored::decode_batch(&bytes).expect("what was written can be read");
        assert_eq!(read, batch);
        let position = Position { index, term };
        self.state.apply(position, read.clone(), &mut self.applied);
        self.follow(position, read);
        if let Some(recording) = &mut self.recording {
            recording.push((bytes, self.state.freeze().write(&mut |_| Ok(())).unwrap()));
        }
        if let Err(broken) = self.state.check() {
            panic!("after entry {index}: {broken}");
        }
        self.watch();
        self.applied.replies.clone()
    }

    /// Applies the entry to the twin too, which is periodically restored again.
    fn follow(&mut self, position: Position, batch: Batch) {
        let mut applied = Applied::default();
        self.twin.apply(position, batch, &mut applied);
        assert_eq!(applied.replies, self.applied.replies, "entry {}", position.index);
        assert_eq!(applied.effects, self.applied.effects, "entry {}", position.index);
        self.entries += 1;
        if Fence(self.entries).hash().is_multiple_of(4) {
            let chunks = snapshot(&mut self.state);
            assert!(chunks == snapshot(&mut self.twin), "the twin's bytes differ");
            self.twin = State::restore(&chunks).expect("a snapshot can be restored");
            assert!(chunks == snapshot(&mut self.twin), "the restored bytes differ");
            self.compare_copies();
        }
    }

    /// The copy of a run has the same record as the run in the whole state.
    fn compare_copies(&mut self) {
        let begun: RunningTrials = self.running.keys().copied().step_by(2).collect();
        let runs: Vec<RunId> = self.state.runs().map(|run| run.run_id().clone()).collect();
        for run in runs {
            let copy = self.state.copy_of_run(&run);
            let [copied, whole] = [&copy, &self.state].map(|state| {
                let view = state.find_run(&run).expect("the run is there").with(&begun);
                (view.record(), view.node_records().take(20).collect::<Vec<_>>())
            });
            assert_eq!(copied, whole);
        }
    }

    fn watch(&mut self) {
        for effect in &self.applied.effects {
            match effect {
                Effect::Start { worker, fence } => {
                    let start = self.state.start_message(*worker, *fence);
                    let start = start.expect("a grant can be started");
                    let seen = start.scope.flatten().into_iter();
                    let seen = seen.map(|(name, value)| (name.to_string(), value.spelled().into()));
                    self.seen.insert(start.name.path.to_string(), seen.collect());
                    self.running.insert(*fence, start);
                }
                Effect::Cancel { fence, .. } => self.cancels.push(*fence),
                Effect::Decide { run, node } => self.questions.push((*run, *node)),
                Effect::Recorded { fence, .. } => self.answers.push((*fence, true)),
                Effect::Refused { fence, .. } => self.answers.push((*fence, false)),
                Effect::Event(RunEvent::Node { run, section, node, indices, status, .. }) => {
                    let Some(submitted) = self.graphs.get(run) else { continue };
                    // The graph grows when a step writes a section.
                    let graph = self.state.graph(*run).map_or(submitted, |graph| graph);
                    let path = graph.path(*section, *node, indices);
                    self.statuses.insert((*run, path), *status);
                }
                Effect::Event(RunEvent::RunEnded { run, status, .. }) => {
                    self.ended.insert(*run, *status);
                }
                _ => {}
            }
        }
    }

    pub fn submit(&mut self, graph: &Graph, parameters: &[(&str, &str)]) -> RunNo {
        let number = RunNo(self.state.last_run.0 + 1);
        self.expect_run(graph);
        let submit = self.submission(&format!("run-{number}"), graph, parameters);
        let replies = self.apply(vec![Command::Submit(submit)]);
        let run = RunId::new(&format!("run-{number}"));
        assert_eq!(replies, [Reply::Submitted { run, number }]);
        self.settle();
        number
    }

    /// Follows the statuses of the next run, which is of this graph.
    pub fn expect_run(&mut self, graph: &Graph) {
        self.graphs.insert(RunNo(self.state.last_run.0 + 1), graph.clone());
    }

    /// The answer of `why`, with every trial sent to the worker counted as started.
    pub fn why(&self, run: RunNo, path: Option<&str>) -> Vec<Reason> {
        why(&self.state, &self.running.keys().copied().collect(), run, path)
    }

    pub fn submission(&mut self, run: &str, graph: &Graph, given: &[(&str, &str)]) -> Submit {
        self.requests += 1;
        let values = given.iter().map(|(name, text)| (Arc::from(*name), Value::infer(text)));
        let parameters: Vec<_> = values.collect();
        Submit {
            request: RequestId(self.requests),
            run: RunId::new(run),
            generated: false,
            tag: String::new(),
            graph: Payload::Inline(graph::encode(graph)),
            parameters: Payload::Inline(stored::encode_parameters(&parameters)),
            context: Default::default(),
        }
    }

    /// Applies empty entries until the agenda is done and all conditions are decided.
    pub fn settle(&mut self) {
        while self.state.has_agenda() || !self.questions.is_empty() {
            let open = std::mem::take(&mut self.questions);
            let open = open.iter().filter_map(|(run, node)| self.state.question(*run, *node));
            // Approvals are answered by a user.
            let open = open.filter(|question| !matches!(question.asked, Asked::Approval { .. }));
            let answers: Vec<Command> =
                open.map(|question| answer(&question, &self.sections)).collect();
            self.apply(if answers.is_empty() { vec![Command::Continue] } else { answers });
        }
    }

    /// The fence under which `path` runs.
    #[track_caller]
    pub fn fence(&self, path: &str) -> Fence {
        let mut found = self.running.iter().filter(|(_, start)| &*start.name.path == path);
        match found.next_back() {
            Some((fence, _)) => *fence,
            None => panic!("{path} does not run; {:?} do", self.paths()),
        }
    }

    pub fn paths(&self) -> Vec<&str> {
        self.running.values().map(|start| &*start.name.path).collect()
    }

    #[track_caller]
    pub fn succeed(&mut self, path: &str, outputs: &[(&str, &str)]) {
        let fence = self.fence(path);
        self.end(fence, Ending::Succeeded, outputs);
    }

    #[track_caller]
    pub fn fail(&mut self, path: &str) {
        let fence = self.fence(path);
        self.end(fence, Ending::Failed(ExitReason::Code(1)), &[("lost", "1")]);
    }

    pub fn end(&mut self, fence: Fence, ending: Ending, outputs: &[(&str, &str)]) {
        let outcome = outcome(fence, ending, outputs);
        self.running.remove(&fence);
        self.apply(vec![Command::Outcomes { worker: WORKER, outcomes: vec![outcome] }]);
        self.settle();
    }

    pub fn return_lease(&mut self, fence: Fence) {
        self.running.remove(&fence);
        let returned = vec![Returned::new(fence, false)];
        let incarnation = life(self.lives);
        self.apply(vec![Command::Returned { worker: WORKER, incarnation, returned }]);
        self.settle();
    }

    /// Returns the lease of `path` as started and gone, as after the death of the supervisor.
    #[track_caller]
    pub fn lose(&mut self, path: &str) {
        let fence = self.fence(path);
        self.running.remove(&fence);
        let returned = vec![Returned::new(fence, true)];
        let incarnation = life(self.lives);
        self.apply(vec![Command::Returned { worker: WORKER, incarnation, returned }]);
        self.settle();
    }

    /// Returns every lease as after the death of the supervisor, which cannot tell what had
    /// started.
    pub fn kill_supervisor(&mut self) {
        let held = std::mem::take(&mut self.running).into_keys();
        let returned = held.map(|fence| Returned::new(fence, true)).collect();
        let incarnation = life(self.lives);
        self.apply(vec![Command::Returned { worker: WORKER, incarnation, returned }]);
        self.settle();
    }

    /// Restarts the worker as a new incarnation, after its process died with every trial it ran.
    pub fn restart_worker(&mut self, cpus: u32) {
        self.restart_after(cpus, |_| HeldAs::Gone);
    }

    /// Like `restart_worker`, but the new process reports the state of each trial.
    pub fn restart_after(&mut self, cpus: u32, how_far: impl Fn(Fence) -> HeldAs) {
        self.lives += 1;
        let begun = std::mem::take(&mut self.running).into_keys();
        let mut hello = hello(WORKER, self.lives, cpus);
        hello.held = begun.map(|fence| HeldFence { fence, state: how_far(fence) }).collect();
        self.apply(vec![Command::leader_up(), Command::Hello(hello)]);
        self.settle();
    }

    /// Pauses or resumes a run.
    pub fn pause(&mut self, run: RunNo, by: Option<&str>) {
        self.requests += 1;
        let (request, by) = (RequestId(self.requests), by.map(str::to_owned));
        let run = RunId::new(&format!("run-{run}"));
        self.apply(vec![Command::Pause { request, run, by }]);
    }

    /// Retries a step of a live run, or returns why that is refused.
    pub fn retry(&mut self, run: RunNo, path: &str) -> Result<(), String> {
        self.requests += 1;
        let (request, run) = (RequestId(self.requests), RunId::new(&format!("run-{run}")));
        let path = path.to_owned();
        let reply =
            self.apply(vec![Command::RetryStep(RetryStep { request, run, path })]).remove(0);
        self.settle();
        match reply {
            Reply::Done => Ok(()),
            Reply::Refused(Refusal::StepNotRetryable { why, .. }) => Err(why),
            other => panic!("an answer that nobody expects: {other:?}"),
        }
    }

    pub fn cancel(&mut self, run: RunNo) {
        self.requests += 1;
        let request = RequestId(self.requests);
        let run = RunId::new(&format!("run-{run}"));
        self.apply(vec![Command::Cancel { request, run, reason: "enough".into() }]);
        self.settle();
    }

    /// Ends running tasks, oldest first, until none is left: those named in `failing` fail, the
    /// others write the values that `writes` gives them.
    pub fn play(&mut self, failing: &[&str], writes: &[(&str, &str, &str)]) {
        while let Some((fence, start)) = self.running.first_key_value() {
            let (fence, path) = (*fence, start.name.path.to_string());
            let last = path.rsplit('.').next().unwrap_or(&path);
            if failing.contains(&&*path) || failing.contains(&last) {
                self.end(fence, Ending::Failed(ExitReason::Code(1)), &[]);
                continue;
            }
            let is_named = |name: &str| name == path || name == last;
            let own = writes.iter().filter(|(by, ..)| is_named(by));
            let own: Vec<_> = own.map(|(_, name, value)| (*name, *value)).collect();
            self.end(fence, Ending::Succeeded, &own);
        }
    }

    /// The status of every node that had an event: `a✓ b– c✗`, by path.
    pub fn shape(&self, run: RunNo) -> String {
        let of_run = self.statuses.iter().filter(|((number, _), _)| *number == run);
        let signs = of_run.map(|((_, path), status)| format!("{path}{}", sign(*status)));
        signs.collect::<Vec<_>>().join(" ")
    }

    pub fn sees(&self, path: &str, name: &str) -> Option<String> {
        let start = &self.running[&self.fence(path)];
        start.scope.get(name).map(|value| value.spelled().to_owned())
    }
}

/// Evaluates the few expressions that these tests use, because the core knows no CEL: a word that
/// is true or false, the name of a parameter, or `STEP is STATE`.
fn answer(question: &Question, sections: &BTreeMap<String, Graph>) -> Command {
    let Question { run, node, ticket, asked, .. } = question;
    let verdict = match asked {
        Asked::Condition { when, parameters, states, fails } => {
            value_of(when, parameters, states, *fails)
        }
        Asked::Approval { .. } => unreachable!("a person decides approvals"),
        Asked::List { text } => {
            let list = sections.keys().find(|list| Digest::of(list.as_bytes()) == *text);
            let list = list.expect("a list that the test knows");
            Verdict::List(Payload::Inline(list.clone().into_bytes()))
        }
        Asked::Section { value, .. } => match sections.get(&value.bare()) {
            Some(section) => Verdict::Section(graph::encode(section)),
            None => Verdict::Fault("this is no section".into()),
        },
    };
    Command::Decided { run: *run, node: *node, ticket: *ticket, verdict }
}

fn value_of(
    when: &str,
    parameters: &Scope,
    states: &[(String, NodeStatus)],
    fails: bool,
) -> Verdict {
    let holds = match when.split_once(" is ") {
        Some((step, state)) => {
            let found = states.iter().find(|(name, _)| name == step);
            Some(found.is_some_and(|(_, status)| format!("{status:?}") == state))
        }
        None => match when {
            "always()" => Some(true),
            "failure()" => Some(fails),
            name => parameters.get(name).map(|value| value.spelled() == "true"),
        },
    };
    match holds {
        Some(true) => Verdict::True,
        Some(false) => Verdict::False,
        None => Verdict::Fault("there is no such parameter".into()),
    }
}

pub fn snapshot(state: &mut State) -> Vec<Vec<u8>> {
    let mut chunks = Vec::new();
    let written = state.freeze().write(&mut |chunk| {
        chunks.push(chunk.to_vec());
        Ok(())
    });
    written.expect("memory takes what it is given");
    chunks
}

pub fn life(number: u64) -> Incarnation {
    Incarnation { number, nonce: 1 }
}

pub fn hello(worker: WorkerId, incarnation: u64, cpus: u32) -> WorkerHello {
    WorkerHello {
        worker,
        incarnation: life(incarnation),
        name: format!("w{}", worker.0),
        cpu_millis: cpus * 1_000,
        labels: Vec::new(),
        held: Vec::new(),
        born_ready: Some(Session(incarnation)),
        lost_after: None,
        ..WorkerHello::default()
    }
}

pub fn outcome(fence: Fence, ending: Ending, outputs: &[(&str, &str)]) -> Outcome {
    let output = |(name, value): &(&str, &str)| OutputValue {
        name: name.trim_start_matches('~').into(),
        value: Value::infer(value),
        // A leading tilde stands for an exported variable.
        way: if name.starts_with('~') { OutputWay::Variable } else { OutputWay::File },
    };
    Outcome {
        fence,
        ending,
        began: WallTime(1_700_000_000_000_000),
        took: Span(100),
        outputs: outputs.iter().map(output).collect(),
        log: None,
        last_lines: "".into(),
    }
}

pub fn sign(status: NodeStatus) -> char {
    match status {
        NodeStatus::Waiting => '.',
        NodeStatus::Ready => 'r',
        NodeStatus::Leased => 'l',
        NodeStatus::Succeeded => '✓',
        NodeStatus::Failed => '✗',
        NodeStatus::Skipped => '–',
        NodeStatus::Cancelled => '⊘',
    }
}
