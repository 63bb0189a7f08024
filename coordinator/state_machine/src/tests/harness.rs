//! The test harness: one state machine and one simulated worker.

use std::sync::Arc;

use dagmar_interpreter::query::{DecisionKind, DecisionRequest, RunningTrials};
use dagmar_interpreter::rules::NodeDecision;
use dagmar_run_log::{NodeStatus, RunStatus};
use dagmar_scheduler::command::{HistoryLookup, RetryStep, SubmitRun, WorkerHello};
use dagmar_scheduler::query::WaitReason;
use dagmar_state_types::effect::{ApplyOutput, Effect, RunEvent};
use dagmar_state_types::payload::{Payload, encode_parameters};
use dagmar_state_types::reply::{Refusal, Reply};
use dagmar_state_types::ruleset::Ruleset;
use dagmar_types::artifact::{Artifact, ArtifactFile, PathPattern};
use dagmar_types::collections::SortedMap;
use dagmar_types::data::{FileContent, FileLocation, TreeRef};
use dagmar_types::error::Error;
use dagmar_types::graph::{self, Graph, StepState};
use dagmar_types::ids::{
    Digest, Fence, Incarnation, LogIndex, RequestId, RunId, RunNo, Session, Term, WorkerId,
};
use dagmar_types::lease::{
    ExitReason, HeldFence, LeaseState, Outcome, ReturnedLease, StartTrial, TrialStatus,
};
use dagmar_types::map_items::{FileVisitor, ItemCatalog, ItemsError};
use dagmar_types::namespace::Namespace;
use dagmar_types::output::{OutputSource, OutputValue};
use dagmar_types::scope::Scope;
use dagmar_types::time::{LogTime, Span, WallTime};
use dagmar_types::value::Value;

use super::golden_logs::Recorder;
use super::random::{FULL_SIZE_SEEDS, seeds};
use crate::command::{Command, CommandBatch, LogPosition};
use crate::query::wait_reasons;
use crate::{State, stored};

pub const WORKER: WorkerId = WorkerId(7);

pub struct Harness {
    pub(crate) state: State,
    /// Periodically restored from the state's own snapshot, and compared with the state after every
    /// entry.
    pub(crate) replica: State,
    entries: u64,
    pub(crate) time: u64,
    /// How far the wall clock is ahead of log time, in microseconds.
    pub(crate) wall_offset: i64,
    pub(crate) applied: ApplyOutput,
    /// Trials that the worker was asked to run and has not reported.
    pub(crate) running: SortedMap<Fence, StartTrial>,
    /// The newest status of each node, by path.
    pub(crate) statuses: SortedMap<(RunNo, String), NodeStatus>,
    pub(crate) ended: SortedMap<RunNo, RunStatus>,
    /// The values that each started task saw, by path.
    pub(crate) inputs: SortedMap<String, SortedMap<String, String>>,
    pub(crate) cancels: Vec<Fence>,
    /// Pending requests for a decision of the leader.
    pub(crate) decision_requests: Vec<(RunNo, u32)>,
    /// The sections that the leader compiles, by their source value.
    pub(crate) sections: SortedMap<String, Graph>,
    pub(crate) acks: Vec<(Fence, bool)>,
    recorder: Option<Recorder>,
    requests: u128,
    incarnation: u64,
    graphs: SortedMap<RunNo, Graph>,
}

impl Harness {
    /// A harness with a leader and one in-process worker.
    pub fn new(cpus: u32) -> Self {
        Harness::with_ruleset(cpus, Ruleset::current())
    }

    pub fn with_ruleset(cpus: u32, ruleset: Ruleset) -> Self {
        let mut harness = Harness::empty();
        let leader = Command::LeaderUp(Box::new(ruleset));
        harness.apply(vec![leader, Command::Hello(hello(WORKER, 1, cpus))]);
        harness
    }

    /// Changes the rules without a new leader.
    pub fn change_ruleset(&mut self, change: impl Fn(&mut Ruleset)) {
        change(&mut self.state.scheduler.ruleset);
        change(&mut self.replica.scheduler.ruleset);
    }

    pub fn empty() -> Self {
        Harness {
            state: State::new(),
            replica: State::new(),
            entries: 0,
            time: 0,
            wall_offset: 0,
            applied: ApplyOutput::default(),
            running: SortedMap::new(),
            statuses: SortedMap::new(),
            ended: SortedMap::new(),
            inputs: SortedMap::new(),
            cancels: Vec::new(),
            decision_requests: Vec::new(),
            sections: SortedMap::new(),
            acks: Vec::new(),
            recorder: Recorder::if_requested(),
            requests: 0,
            incarnation: 1,
            graphs: SortedMap::new(),
        }
    }

    pub fn apply(&mut self, commands: Vec<Command>) -> Vec<Reply> {
        let index = LogIndex(self.state.last_applied().0 + 1);
        let term = Term(1);
        let at = LogTime(self.time);
        let wall = WallTime(1_700_000_000_000_000 + self.time as i64 + self.wall_offset);
        let batch = CommandBatch {
            term,
            at,
            wall,
            commands,
        };
        let mut bytes = Vec::new();
        stored::encode_batch(&batch, &mut bytes);
        let decoded = stored::decode_batch(&bytes).expect("what was written can be read");
        assert_eq!(decoded, batch);

        let position = LogPosition { index, term };
        self.state
            .apply(position, decoded.clone(), &mut self.applied);
        self.apply_to_replica(position, decoded);
        if let Some(recorder) = &mut self.recorder {
            recorder.push(bytes);
        }
        if let Err(violation) = self.state.check() {
            panic!("after entry {index}: {violation}");
        }
        self.record_effects();
        self.applied.replies.clone()
    }

    /// Applies the entry to the replica too, which is periodically restored again.
    fn apply_to_replica(&mut self, position: LogPosition, batch: CommandBatch) {
        let mut applied = ApplyOutput::default();
        self.replica.apply(position, batch, &mut applied);
        assert_eq!(
            applied.replies, self.applied.replies,
            "entry {}",
            position.index
        );
        assert_eq!(
            applied.effects, self.applied.effects,
            "entry {}",
            position.index
        );

        self.entries += 1;
        if Fence(self.entries)
            .hash()
            .is_multiple_of(self.restore_interval())
        {
            let chunks = snapshot(&mut self.state);
            assert!(
                chunks == snapshot(&mut self.replica),
                "the replica's snapshot differs"
            );
            self.replica = State::restore(&chunks).expect("a snapshot can be restored");
            assert!(
                chunks == snapshot(&mut self.replica),
                "the restored bytes differ"
            );
            self.compare_copies();
        }
    }

    /// The average number of entries between two restores. A restore costs far more than an entry,
    /// so long logs get fewer, unless more seeds are asked for.
    fn restore_interval(&self) -> u64 {
        if self.entries <= 32 || seeds() > FULL_SIZE_SEEDS {
            4
        } else {
            16
        }
    }

    /// The copy of a run has the same record as the run in the whole state.
    fn compare_copies(&mut self) {
        let running: RunningTrials = self.running.keys().copied().step_by(2).collect();
        let runs = self
            .state
            .runs()
            .map(|run| (run.namespace().clone(), run.run_id().clone()));
        for (namespace, run) in Vec::from_iter(runs) {
            let copy = self
                .state
                .clone_runs(&namespace, std::slice::from_ref(&run));
            let [copied, original] = [&copy, &self.state].map(|state| {
                let view = state
                    .within(&namespace)
                    .find_run(&run)
                    .expect("the run exists")
                    .with_running(&running);
                let summary = view.summary();
                let of_record = dagmar_run_log::RunSummary::of(&view.record(), &summary.pipeline);
                assert_eq!(summary, of_record);
                (
                    view.record(),
                    view.node_records().take(20).collect::<Vec<_>>(),
                )
            });
            assert_eq!(copied, original);
        }
    }

    fn record_effects(&mut self) {
        for effect in &self.applied.effects {
            match effect {
                Effect::Start { worker, fence } => {
                    let start = self.state.start_message(*worker, *fence);
                    let start = start.expect("a grant can be started");
                    let inputs = start.scope.flatten().into_iter();
                    let inputs =
                        inputs.map(|(name, value)| (name.to_string(), value.raw_json().into()));
                    self.inputs
                        .insert(start.name.path.to_string(), inputs.collect());
                    self.running.insert(*fence, start);
                }
                Effect::Cancel { fence, .. } => self.cancels.push(*fence),
                Effect::Decide { run, node } => self.decision_requests.push((*run, *node)),
                Effect::Recorded { fence, .. } => self.acks.push((*fence, true)),
                Effect::Refused { fence, .. } => self.acks.push((*fence, false)),
                Effect::Event(RunEvent::Node {
                    run,
                    section,
                    node,
                    indices,
                    status,
                    ..
                }) => {
                    let Some(submitted) = self.graphs.get(run) else {
                        continue;
                    };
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
        self.graphs
            .insert(RunNo(self.state.last_run.0 + 1), graph.clone());
    }

    /// The wait reasons, with every trial sent to the worker counted as started.
    pub fn wait_reasons(&self, run: RunNo, path: Option<&str>) -> Vec<WaitReason> {
        wait_reasons(
            &self.state,
            &self.running.keys().copied().collect(),
            run,
            path,
        )
    }

    pub fn submission(
        &mut self,
        run: &str,
        graph: &Graph,
        parameters: &[(&str, &str)],
    ) -> SubmitRun {
        self.requests += 1;
        let values = parameters
            .iter()
            .map(|(name, text)| (Arc::from(*name), Value::infer(text)));
        let parameters: Vec<_> = values.collect();
        SubmitRun {
            request: RequestId(self.requests),
            run: RunId::new(run),
            is_generated_id: false,
            tag: String::new(),
            graph: Payload::Inline(graph::encode(graph)),
            parameters: Payload::Inline(encode_parameters(&parameters)),
            context: Default::default(),
            history: HistoryLookup {
                position: self.state.within_default().history_position(),
                ..Default::default()
            },
        }
    }

    /// Applies empty entries until the agenda is done and all conditions are decided.
    pub fn settle(&mut self) {
        while self.state.has_agenda() || !self.decision_requests.is_empty() {
            let pending = std::mem::take(&mut self.decision_requests);
            let pending = pending
                .iter()
                .filter_map(|(run, node)| self.state.decision_request(*run, *node));

            // Approvals are answered by a user.
            let pending = pending.filter(|request| {
                !matches!(
                    request.kind,
                    DecisionKind::Approval { .. }
                        | DecisionKind::Child(_)
                        | DecisionKind::ChildResult { .. }
                )
            });
            let decisions: Vec<Command> = pending
                .map(|request| decide(&request, &self.sections))
                .collect();
            self.apply(if decisions.is_empty() {
                vec![Command::Continue]
            } else {
                decisions
            });
        }
    }

    /// The fence under which `path` runs.
    #[track_caller]
    pub fn fence(&self, path: &str) -> Fence {
        let mut found = self
            .running
            .iter()
            .filter(|(_, start)| &*start.name.path == path);
        match found.next_back() {
            Some((fence, _)) => *fence,
            None => panic!("{path} does not run; {:?} do", self.running_paths()),
        }
    }

    pub fn running_paths(&self) -> Vec<&str> {
        self.running
            .values()
            .map(|start| &*start.name.path)
            .collect()
    }

    #[track_caller]
    pub fn succeed(&mut self, path: &str, outputs: &[(&str, &str)]) {
        let fence = self.fence(path);
        self.finish(fence, TrialStatus::Succeeded, outputs);
    }

    #[track_caller]
    pub fn fail(&mut self, path: &str) {
        let fence = self.fence(path);
        self.finish(
            fence,
            TrialStatus::Failed(ExitReason::Code(1)),
            &[("lost", "1")],
        );
    }

    pub fn finish(&mut self, fence: Fence, ending: TrialStatus, outputs: &[(&str, &str)]) {
        self.report(outcome(fence, ending, outputs));
    }

    /// Ends a step that has stored one artifact.
    pub fn put(&mut self, path: &str, ending: TrialStatus, artifact: Artifact) {
        self.report(Outcome {
            artifacts: vec![artifact],
            ..outcome(self.fence(path), ending, &[])
        });
    }

    /// The artifacts that a running step sees.
    pub fn artifacts(&self, path: &str) -> Vec<Artifact> {
        self.running[&self.fence(path)].scope.artifacts()
    }

    pub fn report(&mut self, outcome: Outcome) {
        let fence = outcome.fence;
        self.running.remove(&fence);
        let lease = self.state.leases.get(fence);
        let worker = lease.map_or(WORKER, |lease| self.state.workers.id(lease.worker));
        self.apply(vec![Command::Outcomes {
            worker,
            outcomes: vec![outcome],
        }]);
        self.settle();
    }

    pub fn return_lease(&mut self, fence: Fence) {
        self.running.remove(&fence);
        let returned = vec![ReturnedLease::new(fence, false)];
        let incarnation = nth_incarnation(self.incarnation);
        self.apply(vec![Command::Returned {
            worker: WORKER,
            incarnation,
            returned,
        }]);
        self.settle();
    }

    /// Returns the lease of `path` as started and gone, as after the death of the supervisor.
    #[track_caller]
    pub fn lose_trial(&mut self, path: &str) {
        let fence = self.fence(path);
        self.running.remove(&fence);
        let returned = vec![ReturnedLease::new(fence, true)];
        let incarnation = nth_incarnation(self.incarnation);
        self.apply(vec![Command::Returned {
            worker: WORKER,
            incarnation,
            returned,
        }]);
        self.settle();
    }

    /// Returns every lease as after the death of the supervisor, which cannot tell what had
    /// started.
    pub fn kill_supervisor(&mut self) {
        let held = std::mem::take(&mut self.running).into_keys();
        let returned = held.map(|fence| ReturnedLease::new(fence, true)).collect();
        let incarnation = nth_incarnation(self.incarnation);
        self.apply(vec![Command::Returned {
            worker: WORKER,
            incarnation,
            returned,
        }]);
        self.settle();
    }

    /// Restarts the worker as a new incarnation, after its process died with every trial it ran.
    pub fn restart_worker(&mut self, cpus: u32) {
        self.restart_worker_with(cpus, |_| LeaseState::Gone);
    }

    /// Like `restart_worker`, but the new process reports the state of each trial.
    pub fn restart_worker_with(&mut self, cpus: u32, held_state: impl Fn(Fence) -> LeaseState) {
        self.incarnation += 1;
        let fences = std::mem::take(&mut self.running).into_keys();
        let mut hello = hello(WORKER, self.incarnation, cpus);
        hello.held = fences
            .map(|fence| HeldFence {
                fence,
                state: held_state(fence),
            })
            .collect();
        let leader = Command::LeaderUp(Box::new(self.state.ruleset.clone()));
        self.apply(vec![leader, Command::Hello(hello)]);
        self.settle();
    }

    /// Pauses or resumes a run.
    pub fn pause(&mut self, run: RunNo, by: Option<&str>) {
        self.requests += 1;
        let request = RequestId(self.requests);
        let by = by.map(str::to_owned);
        let run = RunId::new(&format!("run-{run}"));
        self.apply(vec![Command::Pause {
            namespace: Namespace::DEFAULT,
            request,
            run,
            by,
        }]);
    }

    /// Retries a step of a live run, or returns why that is refused.
    pub fn retry(&mut self, run: RunNo, path: &str) -> Result<(), String> {
        self.requests += 1;
        let request = RequestId(self.requests);
        let run = RunId::new(&format!("run-{run}"));
        let path = path.to_owned();
        let reply = self
            .apply(vec![Command::RetryStep(RetryStep {
                namespace: Namespace::DEFAULT,
                request,
                run,
                path,
                by: None,
            })])
            .remove(0);
        self.settle();
        match reply {
            Reply::Done => Ok(()),
            Reply::Refused(Refusal::StepNotRetryable { reason, .. }) => Err(reason),
            other => panic!("unexpected reply: {other:?}"),
        }
    }

    pub fn cancel(&mut self, run: RunNo) {
        self.requests += 1;
        let request = RequestId(self.requests);
        let run = RunId::new(&format!("run-{run}"));
        self.apply(vec![Command::Cancel {
            namespace: Namespace::DEFAULT,
            request,
            run,
            reason: "enough".into(),
        }]);
        self.settle();
    }

    /// Ends running tasks, oldest first, until none is left: those named in `failing` fail, the
    /// others write the values that `writes` gives them.
    pub fn run_to_end(&mut self, failing: &[&str], writes: &[(&str, &str, &str)]) {
        while let Some((fence, start)) = self.running.first_key_value() {
            let fence = *fence;
            let path = start.name.path.to_string();
            let last = path.rsplit('.').next().unwrap_or(&path);
            if failing.contains(&&*path) || failing.contains(&last) {
                self.finish(fence, TrialStatus::Failed(ExitReason::Code(1)), &[]);
                continue;
            }
            let is_named = |name: &str| name == path || name == last;
            let outputs = writes.iter().filter(|(step, ..)| is_named(step));
            let outputs: Vec<_> = outputs.map(|(_, name, value)| (*name, *value)).collect();
            self.finish(fence, TrialStatus::Succeeded, &outputs);
        }
    }

    /// The status of every node that had an event: `a✓ b– c✗`, by path.
    pub fn status_line(&self, run: RunNo) -> String {
        let of_run = self
            .statuses
            .iter()
            .filter(|((number, _), _)| *number == run);
        let symbols = of_run.map(|((_, path), status)| format!("{path}{}", status_symbol(*status)));
        symbols.collect::<Vec<_>>().join(" ")
    }

    /// How a run has ended, such as `run ✓`.
    pub fn run_result(&self, run: RunNo) -> &'static str {
        match self.ended.get(&run) {
            Some(RunStatus::Succeeded) => "run ✓",
            Some(RunStatus::Failed) => "run ✗",
            Some(RunStatus::Cancelled) => "run ⊘",
            other => panic!("the run ended as {other:?}: {}", self.status_line(run)),
        }
    }

    /// Runs a graph to its end; `expected` is the end of every node and of the run.
    #[track_caller]
    pub fn check(
        mut self,
        graph: &Graph,
        parameters: &[(&str, &str)],
        failing: &[&str],
        expected: &str,
    ) -> Self {
        let run = self.submit(graph, parameters);
        self.run_to_end(failing, &[]);
        assert_eq!(
            format!("{}, {}", self.status_line(run), self.run_result(run)),
            expected
        );
        self
    }

    pub fn input(&self, path: &str, name: &str) -> Option<String> {
        let start = &self.running[&self.fence(path)];
        start
            .scope
            .get(name)
            .map(|value| value.raw_json().to_owned())
    }
}

/// Evaluates the few expressions that these tests use, because the core knows no CEL: a word that
/// is true or false, the name of a parameter, or `STEP is STATE`.
fn decide(request: &DecisionRequest, sections: &SortedMap<String, Graph>) -> Command {
    let DecisionRequest {
        run,
        node,
        ticket,
        kind,
        ..
    } = request;
    let decision = match kind {
        DecisionKind::Condition {
            when,
            parameters,
            states,
            has_failed,
        } => evaluate_condition(when, parameters, states, *has_failed),
        DecisionKind::Approval { .. } => unreachable!("a user decides approvals"),
        DecisionKind::Child(_) | DecisionKind::ChildResult { .. } => {
            unreachable!("the test submits children")
        }
        DecisionKind::Time(text) => match graph::Wait::parse_time(text) {
            Ok(time) => NodeDecision::WaitUntil(time),
            Err(error) => NodeDecision::Error(error.to_string().into()),
        },
        DecisionKind::Items(request) => match request.compute(&TestCatalog(sections)) {
            Ok(list) => NodeDecision::Items(Payload::Inline(list.into_bytes())),
            Err(error) => NodeDecision::Error(error.to_string().into()),
        },
        DecisionKind::Section { value, .. } => match sections.get(&value.unquoted()) {
            Some(section) => NodeDecision::Section(Payload::Inline(graph::encode(section))),
            None => NodeDecision::Error("this is no section".into()),
        },
    };

    Command::Decided {
        run: *run,
        node: *node,
        ticket: *ticket,
        decision,
    }
}

/// The names of the sections are its large values. Each directory has the files `0.txt`, `1.txt`
/// and so on.
struct TestCatalog<'a>(&'a SortedMap<String, Graph>);

impl ItemCatalog for TestCatalog<'_> {
    fn large_value(&self, text: Digest) -> Result<String, Error> {
        let list = self
            .0
            .keys()
            .find(|list| Digest::of(list.as_bytes()) == text);
        Ok(list.expect("a list that the test knows").clone())
    }

    fn for_each_file(
        &self,
        tree: &TreeRef,
        _: &PathPattern,
        visit: &mut FileVisitor<'_>,
    ) -> Result<(), ItemsError> {
        let location = FileLocation::Blob;
        let content = FileContent {
            hash: tree.hash,
            size: 1,
            is_executable: false,
            location,
        };
        (0..tree.files).try_for_each(|number| visit(format!("{number}.txt").as_ref(), &content))
    }
}

fn evaluate_condition(
    when: &str,
    parameters: &Scope,
    states: &[(String, StepState)],
    has_failed: bool,
) -> NodeDecision {
    let reads_upstream_failure = states
        .iter()
        .any(|(_, state)| *state == StepState::UpstreamFailed);
    if reads_upstream_failure && !when.ends_with("UpstreamFailed") {
        return NodeDecision::Blocked;
    }

    let holds = match when.split_once(" is ") {
        Some((step, state)) => {
            let found = states.iter().find(|(name, _)| name == step);
            Some(found.is_some_and(|(_, status)| format!("{status:?}") == state))
        }
        None => match when {
            "always()" => Some(true),
            "failure()" => Some(has_failed),
            name => parameters.get(name).map(|value| value.raw_json() == "true"),
        },
    };
    match holds {
        Some(true) => NodeDecision::True,
        Some(false) => NodeDecision::False,
        None => NodeDecision::Error("there is no such parameter".into()),
    }
}

pub fn snapshot(state: &mut State) -> Vec<Vec<u8>> {
    let mut chunks = Vec::new();
    let written = state.freeze().write(&mut |chunk| {
        chunks.push(chunk.to_vec());
        Ok(())
    });
    written.expect("writing to memory cannot fail");
    chunks
}

pub fn nth_incarnation(number: u64) -> Incarnation {
    Incarnation { number, nonce: 1 }
}

pub fn hello(worker: WorkerId, incarnation: u64, cpus: u32) -> WorkerHello {
    WorkerHello {
        worker,
        incarnation: nth_incarnation(incarnation),
        name: format!("w{}", worker.0),
        cpu_millis: cpus * 1_000,
        labels: Vec::new(),
        held: Vec::new(),
        local_session: Some(Session(incarnation)),
        lost_after: None,
        ..WorkerHello::default()
    }
}

pub fn outcome(fence: Fence, ending: TrialStatus, outputs: &[(&str, &str)]) -> Outcome {
    let output = |(name, value): &(&str, &str)| OutputValue {
        name: name.trim_start_matches('~').into(),
        value: Value::infer(value),
        // A leading tilde stands for an exported variable.
        source: if name.starts_with('~') {
            OutputSource::Variable
        } else {
            OutputSource::File
        },
    };
    Outcome {
        fence,
        status: ending,
        started_at: WallTime(1_700_000_000_000_000),
        duration: Span(100),
        outputs: outputs.iter().map(output).collect(),
        artifacts: Vec::new(),
        metadata: Default::default(),
        log: None,
        last_lines: "".into(),
        usage: None,
    }
}

pub fn artifact(path: &str, content: &str) -> Artifact {
    Artifact::File(ArtifactFile {
        path: path.into(),
        blob: dagmar_types::ids::Digest::of(content.as_bytes()),
        size: content.len() as u64,
        is_executable: false,
        is_stored: true,
    })
}

pub fn status_symbol(status: NodeStatus) -> char {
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
