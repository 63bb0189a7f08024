//! Large graphs delay no other run: entries are counted, and the changes in each of them.

use dagmar_run_log::{NodeStatus, RunStatus};
use dagmar_scheduler::namespaces::NamespaceChange;
use dagmar_state_types::effect::{ApplyOutput, Effect, RunEvent};
use dagmar_state_types::payload::{Payload, StagedChunk, StagedPart};
use dagmar_state_types::reply::{Refusal, Reply};
use dagmar_types::graph::{self, EdgeKind, Function, Graph, NodeKind, SectionBuilder, Task};
use dagmar_types::ids::{
    Digest, LogIndex, NodeNo, RequestId, RunId, RunNo, Session, TaskNo, Term, WorkerId, WorkerNo,
};
use dagmar_types::lease::TrialStatus;
use dagmar_types::limits::{
    EDGES_PER_UNIT, ENTRY_UNITS_MAX, LOST_AFTER, STAGE_CHUNK_BYTES, WORKER_LEASES_MAX,
};
use dagmar_types::namespace::Namespace;
use dagmar_types::time::{LogTime, WallTime};

use super::harness::{Harness, WORKER, hello, outcome, snapshot};
use super::quotas::{context_in, named};
use crate::State;
use crate::command::{Command, CommandBatch, LogPosition};

/// Nodes of a large graph; the benchmarks use a million. Even as many edges exceed what an entry
/// may do next to a chain.
const LARGE_GRAPH_NODES: u32 = ENTRY_UNITS_MAX / 4 * EDGES_PER_UNIT + 4_000;
/// The maximum changes per entry: its units, plus a quarter for timers and the agenda when commands
/// have used them up.
const CHANGES_MAX: usize = (ENTRY_UNITS_MAX + ENTRY_UNITS_MAX / 4) as usize;
/// The maximum changes per entry next to a chain: a quarter of the units, the rest of the step that
/// exceeds them, and the hop.
const CONCURRENT_CHANGES_MAX: usize = (ENTRY_UNITS_MAX / 4 + EDGES_PER_UNIT) as usize;

/// Far more entries than the verification of any graph here takes.
const VERIFIED_WITHIN_ENTRIES: u32 = 100_000;

/// A state without the checks of a [`Harness`], which look at every row after every entry.
struct UncheckedHarness {
    state: State,
    applied: ApplyOutput,
    time: u64,
    entries: u64,
    has_chain: bool,
}

impl UncheckedHarness {
    /// A state with a leader and one ready worker.
    fn new(cpus: u32) -> Self {
        let state = State::new();
        let applied = ApplyOutput::default();
        let mut harness = UncheckedHarness {
            state,
            applied,
            time: 0,
            entries: 0,
            has_chain: false,
        };
        harness.apply(vec![
            Command::leader_up(),
            Command::Hello(hello(WORKER, 1, cpus)),
        ]);
        harness
    }

    #[track_caller]
    fn apply(&mut self, mut commands: Vec<Command>) -> Vec<Reply> {
        self.entries += 1;
        let term = Term(1);
        let at = LogTime(self.time);
        let position = LogPosition {
            index: LogIndex(self.entries),
            term,
        };
        let command_count = commands.len();
        commands.extend(self.hop());
        let batch = CommandBatch {
            term,
            at,
            wall: WallTime(0),
            commands,
        };
        self.state.apply(position, batch, &mut self.applied);
        let changes = self
            .applied
            .effects
            .iter()
            .filter(|effect| is_change(effect))
            .count();
        assert!(
            changes <= CHANGES_MAX,
            "entry {} changes {changes} nodes",
            self.entries
        );

        if self.has_chain {
            assert!(self.hop().is_some(), "no hop in entry {}", self.entries);
            assert!(
                changes <= CONCURRENT_CHANGES_MAX,
                "entry {}: {changes} changes",
                self.entries
            );
        }

        let mut replies = self.applied.replies.clone();
        replies.truncate(command_count);
        replies
    }

    /// The outcome of the trial that the last entry started, if a chain runs beside the large
    /// graph.
    fn hop(&self) -> Option<Command> {
        if !self.has_chain {
            return None;
        }

        let start = |effect: &Effect| match effect {
            Effect::Start { fence, .. } => Some(*fence),
            _ => None,
        };
        let fence = self.applied.effects.iter().find_map(start)?;
        let outcomes = vec![outcome(fence, TrialStatus::Succeeded, &[])];
        Some(Command::Outcomes {
            worker: WORKER,
            outcomes,
        })
    }

    /// Adds a chain of tasks that makes one hop in every entry from here on.
    fn with_chain(mut self) -> Self {
        self.submit("chain", &chain(20_000));
        self.has_chain = true;
        self
    }

    fn stage(&mut self, graph: &Graph) -> Payload {
        let bytes = graph::encode(graph);
        let part = StagedPart::Graph;
        let digest = Digest::of(&bytes);
        let total = bytes.len() as u64;
        for (position, chunk) in (0..).zip(bytes.chunks(STAGE_CHUNK_BYTES)) {
            let offset = position * STAGE_CHUNK_BYTES as u64;
            let stage = Command::Stage {
                namespace: Namespace::DEFAULT,
                chunk: StagedChunk {
                    part,
                    digest,
                    offset,
                    total,
                    bytes: chunk.to_vec(),
                },
            };
            assert_eq!(self.apply(vec![stage]), [Reply::Done]);
        }
        Payload::Staged(digest)
    }

    /// Submits again until the graph is verified, with a hop of the chain in every entry.
    fn submit(&mut self, run: &str, graph: &Graph) -> RunNo {
        let mut submit = Harness::empty().submission(run, &Graph::default(), &[]);
        submit.request = RequestId(u128::from(self.entries));
        submit.graph = self.stage(graph);
        for _ in 0..VERIFIED_WITHIN_ENTRIES {
            match &self.apply(vec![Command::Submit(submit.clone())])[..] {
                [Reply::Submitted { number, .. }] => return *number,
                [Reply::RetryLater] => {}
                other => panic!("{other:?}"),
            }
        }
        panic!("{run} is not verified after {VERIFIED_WITHIN_ENTRIES} entries");
    }

    fn is_running(&self, run: RunNo) -> bool {
        self.state
            .run(run)
            .is_some_and(|run| run.status() == RunStatus::Running)
    }

    fn run_to_end(&mut self, run: RunNo) {
        while self.is_running(run) {
            assert!(
                self.state.has_agenda(),
                "nothing is left to do, and {run} has not ended"
            );
            self.apply(vec![Command::Continue]);
        }
    }
}

/// Whether a node became ready or ended. Grants have a bound of their own.
fn is_change(effect: &Effect) -> bool {
    matches!(effect, Effect::Event(RunEvent::Node { status, .. }) if *status != NodeStatus::Leased)
}

fn build_graph(fill: impl FnOnce(&mut SectionBuilder)) -> Graph {
    let task = Task {
        function: Function::Noop,
        max_attempts: 1,
        backoff: None,
        time_limit: None,
        resources: Default::default(),
        guarantees: Default::default(),
        mutex: None,
        ..Task::default()
    };
    let mut graph = Graph {
        name: "scale".into(),
        tasks: vec![task],
        ..Graph::default()
    };
    let mut section = SectionBuilder::default();
    fill(&mut section);
    graph.sections.push(section.finish());
    graph.finish()
}

fn add_nodes(section: &mut SectionBuilder, count: u32, kind: NodeKind) {
    for number in 0..count {
        section.node(&format!("n{number}"), kind, true);
    }
}

fn chain(length: u32) -> Graph {
    build_graph(|section| {
        add_nodes(section, length, NodeKind::Task(TaskNo(0)));
        for number in 1..length {
            section.edge(NodeNo(number - 1), EdgeKind::Needs, NodeNo(number));
        }
    })
}

/// Layers of 1,000 stubs with 3 parents each.
fn layers(count: u32) -> Graph {
    build_graph(|section| {
        add_nodes(section, count, NodeKind::Stub);
        for number in 1_000..count {
            let below = number / 1_000 * 1_000 - 1_000;
            for parent in 0..3 {
                let parent = below + (number + parent * 7) % 1_000;
                section.edge(NodeNo(parent), EdgeKind::Needs, NodeNo(number));
            }
        }
    })
}

/// A first step that all others need.
fn fan_out(count: u32) -> Graph {
    build_graph(|section| {
        add_nodes(section, count, NodeKind::Stub);
        for number in 1..count {
            section.edge(NodeNo(0), EdgeKind::Needs, NodeNo(number));
        }
    })
}

fn wide(count: u32) -> Graph {
    build_graph(|section| add_nodes(section, count, NodeKind::Task(TaskNo(0))))
}

/// Checks that every entry holds a hop of the chain, from the first chunk to the end of the run.
#[track_caller]
fn check_with_concurrent_chain(graph: &Graph) {
    let mut harness = UncheckedHarness::new(1).with_chain();
    let large = harness.submit("large", graph);
    assert!(harness.is_running(large), "it takes more than one entry");
    harness.run_to_end(large);
    let counts = harness
        .state
        .run(large)
        .map(|run| run.counts())
        .unwrap_or_default();
    assert_eq!(counts.succeeded, u64::from(LARGE_GRAPH_NODES));
}

#[test]
fn a_run_of_many_stubs_does_not_delay_another_run() {
    check_with_concurrent_chain(&layers(LARGE_GRAPH_NODES));
}

#[test]
fn a_wide_fan_out_does_not_delay_another_run() {
    check_with_concurrent_chain(&fan_out(LARGE_GRAPH_NODES));
}

#[test]
fn a_run_of_many_tasks_is_cancelled_incrementally() {
    let mut harness = UncheckedHarness::new(0);
    let large = harness.submit("large", &wide(LARGE_GRAPH_NODES));
    let run = RunId::new("large");
    let reason = "enough".into();
    harness.apply(vec![Command::Cancel {
        namespace: Namespace::DEFAULT,
        request: RequestId(9),
        run,
        reason,
    }]);
    assert!(harness.is_running(large), "it takes more than one entry");

    harness.run_to_end(large);
    let counts = harness
        .state
        .run(large)
        .map(|run| run.counts())
        .unwrap_or_default();
    assert_eq!(counts.cancelled, u64::from(LARGE_GRAPH_NODES));
}

/// Ending the waiting nodes takes many entries; in each of them the worker has capacity.
#[test]
fn no_trial_of_a_run_that_is_being_stopped_is_granted() {
    let mut harness = UncheckedHarness::new(1);
    let large = harness.submit("large", &wide(LARGE_GRAPH_NODES));
    while harness.state.has_agenda() {
        harness.apply(vec![Command::Continue]);
    }

    let fence = harness
        .state
        .leases_of(WorkerNo(0))
        .next()
        .expect("one trial runs");
    let request = RequestId(9);
    let run = RunId::new("large");
    let cancel = Command::Cancel {
        namespace: Namespace::DEFAULT,
        request,
        run,
        reason: "enough".into(),
    };
    let outcomes = vec![outcome(fence, TrialStatus::Cancelled, &[])];
    harness.apply(vec![
        cancel,
        Command::Outcomes {
            worker: WORKER,
            outcomes,
        },
    ]);
    assert!(harness.is_running(large), "it takes more than one entry");

    while harness.is_running(large) {
        let is_start = |effect: &Effect| matches!(effect, Effect::Start { .. });
        assert!(
            !harness.applied.effects.iter().any(is_start),
            "entry {}",
            harness.entries
        );
        harness.apply(vec![Command::Continue]);
    }
}

#[test]
fn all_leases_of_a_worker_can_expire_in_one_entry() {
    let workers: Vec<_> = (1..=5).map(WorkerId).collect();
    let mut harness = UncheckedHarness::new(0);
    harness.submit("large", &wide(LARGE_GRAPH_NODES));
    let hellos = workers
        .iter()
        .map(|worker| Command::Hello(hello(*worker, 1, 100_000)));
    harness.apply(hellos.collect());
    while harness.state.has_agenda() {
        harness.apply(vec![Command::Continue]);
    }

    let held = harness
        .state
        .workers()
        .map(|worker| worker.leases)
        .sum::<u32>();
    assert_eq!(held, 5 * WORKER_LEASES_MAX);

    let session = Session(1);
    let suspended = |worker| Command::WorkerSuspended { worker, session };
    harness.apply(workers.iter().map(|worker| suspended(*worker)).collect());
    harness.time = LOST_AFTER.0;
    let lost = |worker| Command::WorkerLost {
        worker,
        started: Vec::new(),
        unsent: Vec::new(),
    };

    let mut remaining = workers;
    while !remaining.is_empty() {
        let replies = harness.apply(remaining.iter().map(|worker| lost(*worker)).collect());
        let before = remaining.len();
        let mut replies = replies.iter();
        remaining.retain(|_| replies.next() == Some(&Reply::Dropped));
        assert_eq!(remaining.len(), before - 1, "one in each entry");
    }
    assert!(harness.state.leases.iter().all(|(_, lease)| !lease.is_live));
}

/// A state restored halfway through validating a graph continues like the original, including its
/// snapshots.
#[test]
fn graph_validation_resumes_from_a_snapshot() {
    let mut harness = UncheckedHarness::new(1);
    let graph = layers(100_000);
    let bytes = graph::encode(&graph);
    let Payload::Staged(digest) = harness.stage(&graph) else {
        unreachable!("it was staged")
    };

    assert!(
        harness.state.staging[&Namespace::DEFAULT].has_pending_validation(),
        "its checks take more than one entry"
    );

    let mut submit = Harness::empty().submission("large", &Graph::default(), &[]);
    submit.graph = Payload::Staged(digest);
    let mut restored = UncheckedHarness::new(1);
    for round in 0.. {
        let chunks = snapshot(&mut harness.state);
        restored.state = State::restore(&chunks).expect("a snapshot can be restored");
        assert!(
            snapshot(&mut restored.state) == chunks,
            "the snapshot round-trips"
        );

        restored.entries = harness.entries;
        let replies = harness.apply(vec![Command::Submit(submit.clone())]);
        assert_eq!(
            restored.apply(vec![Command::Submit(submit.clone())]),
            replies
        );
        assert_eq!(restored.applied.effects, harness.applied.effects);

        if replies != [Reply::RetryLater] {
            assert!(round > 1, "{round} rounds");
            break;
        }
    }

    let run = harness
        .state
        .within_default()
        .find_run(&RunId::new("large"));
    assert_eq!(
        run.map(|run| graph::encode(run.graph()) == bytes),
        Some(true)
    );
}

#[test]
fn an_invalid_staged_graph_is_refused_and_discarded() {
    let mut harness = UncheckedHarness::new(1);
    let duplicate_names = build_graph(|section| {
        add_nodes(section, 5_000, NodeKind::Stub);
        add_nodes(section, 1, NodeKind::Stub);
    });
    let mut submit = Harness::empty().submission("double", &Graph::default(), &[]);
    submit.graph = harness.stage(&duplicate_names);
    let replies = harness.apply(vec![Command::Submit(submit)]);
    let [Reply::Refused(Refusal::InvalidGraph { reason })] = &replies[..] else {
        panic!("{replies:?}")
    };

    assert!(reason.contains("has the same name as another"), "{reason}");
    assert!(
        harness.state.staging[&Namespace::DEFAULT]
            .payloads
            .is_empty()
    );
}

#[test]
fn a_first_step_gets_the_next_lease_while_another_namespace_has_100_000_queued() {
    let mut harness = UncheckedHarness::new(1);
    harness.submit("wide", &wide(100_000));
    while harness.state.has_agenda() {
        harness.apply(vec![Command::Continue]);
    }

    assert_eq!(harness.state.totals().ready, 99_999);
    let mut submit = Harness::empty().submission("first", &wide(1), &[]);
    submit.request = RequestId(u128::MAX);
    submit.context = context_in("ml");
    let change = NamespaceChange::Create(Vec::new());
    harness.apply(vec![
        Command::Namespace {
            namespace: named("ml"),
            change,
        },
        Command::Submit(submit),
    ]);
    let oldest = |state: &State| state.leases_of(WorkerNo(0)).next().unwrap();
    let outcomes = vec![outcome(oldest(&harness.state), TrialStatus::Succeeded, &[])];
    harness.apply(vec![Command::Outcomes {
        worker: WORKER,
        outcomes,
    }]);
    assert_eq!(
        harness.state.lease(oldest(&harness.state)).unwrap().run,
        RunNo(2)
    );
}
