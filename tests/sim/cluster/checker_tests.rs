//! Deliberately invalid histories: each checker must detect its kind of violation.

use dagmar_leases::StopCause;
use dagmar_raft::member::AppliedEntry;
use dagmar_raft::replica::durable::BOOTSTRAP;
use dagmar_run_log::{AttemptRecord, AttemptStatus};
use dagmar_scheduler::command::SubmitRun;
use dagmar_state_machine::command::{Command, CommandBatch, LogPosition};
use dagmar_state_machine::{State, stored};
use dagmar_state_types::effect::{ApplyOutput, Effect};
use dagmar_state_types::reply::Reply;
use dagmar_types::graph::ExecutionGuarantees;
use dagmar_types::ids::{Fence, LogIndex, RequestId, RunId, RunNo, Term};
use dagmar_types::lease::{ExitReason, StartTrial, ToWorker, TrialStatus};
use dagmar_types::namespace::Namespace;
use dagmar_types::time::{BootTime, LogTime, Span, WallTime};

use super::clients::{StatusQuery, query_status};
use super::environment::SimEnvironment;
use super::guarantee_checker::{GuaranteeChecker, assert_outcomes_recorded, node_records};
use super::replication_checker::ReplicationChecker;
use crate::executor::outcome;
use crate::lease_checker::{self, LeaseChecker};
use crate::linearizability::{self, ObservedResult};
use crate::random::Random;
use crate::scenario::state_fixture::submission;
use crate::worker::Worker;

/// A state, and the checkers of the entries that were applied to it.
struct CheckerFixture {
    state: State,
    replication_checker: ReplicationChecker,
    guarantee_checker: GuaranteeChecker,
    lease_checker: LeaseChecker,
    /// The last entry.
    entry: AppliedEntry,
    batch: CommandBatch,
    applied: ApplyOutput,
}

impl CheckerFixture {
    fn new() -> Self {
        let position = LogPosition {
            index: BOOTSTRAP.0,
            term: Term(1),
        };
        let bytes = None;
        let batch = CommandBatch {
            term: Term(1),
            at: LogTime(0),
            wall: WallTime(0),
            commands: Vec::new(),
        };
        let mut fixture = CheckerFixture {
            state: State::new(),
            replication_checker: ReplicationChecker::default(),
            guarantee_checker: GuaranteeChecker::default(),
            lease_checker: LeaseChecker::default(),
            entry: AppliedEntry { position, bytes },
            batch,
            applied: ApplyOutput::default(),
        };
        let worker = Worker::new(0, 1_000).hello(Span::from_secs(60));
        let born_ready = Some(Default::default());
        let hello = dagmar_scheduler::command::WorkerHello {
            local_session: born_ready,
            ..worker
        };
        fixture.apply(vec![Command::leader_up(), Command::Hello(hello)]);
        fixture
    }

    fn apply(&mut self, commands: Vec<Command>) {
        self.entry.position.index.0 += 1;
        let at = LogTime(self.entry.position.index.0);
        self.batch = CommandBatch {
            term: Term(1),
            at,
            wall: WallTime(0),
            commands,
        };
        let mut bytes = Vec::new();
        stored::encode_batch(&self.batch, &mut bytes);
        self.entry.bytes = Some(bytes.into());
        self.applied.clear();
        self.state
            .apply(self.entry.position, self.batch.clone(), &mut self.applied);
        let effects = &self.applied.effects;
        self.lease_checker.on_applied(&lease_checker::Entry {
            batch: &self.batch,
            effects,
        });
        self.check_last_entry();
    }

    /// Passes the last entry to the replication checker; true if the entry is new to it.
    fn check_last_entry(&mut self) -> bool {
        let ApplyOutput {
            replies, effects, ..
        } = &self.applied;
        self.replication_checker
            .on_applied(&self.entry, replies, effects)
            .is_some()
    }

    /// Submits a run with one process, and starts it.
    fn submit(&mut self) -> Fence {
        let run = RunId::new("run");
        let submit = SubmitRun {
            run,
            ..submission(1, 1, ExecutionGuarantees::default(), 1_000)
        };
        self.apply(vec![Command::Submit(submit)]);
        let start = self.applied.effects.iter().find_map(|effect| match effect {
            Effect::Start { worker, fence } => self.state.start_message(*worker, *fence),
            _ => None,
        });
        let start = start.expect("a lease is granted");
        self.lease_checker.on_start_sent(&start);
        self.guarantee_checker
            .on_response(RequestId(1), &self.applied.replies[0]);
        start.fence
    }

    fn report_outcome(&mut self, fence: Fence, result: TrialStatus) {
        let worker = Worker::new(0, 1_000).id;
        let outcomes = vec![outcome(fence, result, BootTime(1))];
        self.apply(vec![Command::Outcomes { worker, outcomes }]);
    }

    /// Passes the checker an entry that records the outcome, regardless of what the state did with
    /// it.
    fn forge_recorded_outcome(&mut self, fence: Fence, result: TrialStatus) {
        let worker = Worker::new(0, 1_000).id;
        let outcomes = vec![outcome(fence, result, BootTime(1))];
        let batch = CommandBatch {
            commands: vec![Command::Outcomes { worker, outcomes }],
            ..self.batch.clone()
        };
        let effects = [Effect::Recorded {
            worker: Default::default(),
            fence,
        }];
        self.lease_checker.on_applied(&lease_checker::Entry {
            batch: &batch,
            effects: &effects,
        });
    }

    fn archive(&mut self) {
        self.guarantee_checker
            .check_record(&self.state, RunNo(1), &self.lease_checker);
        self.apply(vec![Command::Archived {
            namespace: Namespace::DEFAULT,
            runs: vec![RunNo(1)],
        }]);
    }
}

#[test]
fn a_correct_history_passes() {
    let mut fixture = CheckerFixture::new();
    let fence = fixture.submit();
    fixture.report_outcome(fence, TrialStatus::Succeeded);
    assert!(!fixture.check_last_entry(), "applied again after a restart");

    fixture
        .guarantee_checker
        .check_record(&fixture.state, RunNo(1), &fixture.lease_checker);
    fixture.archive();
    fixture.replication_checker.check_recovery(
        fixture.replication_checker.last_index(),
        fixture.entry.position.index,
    );
    fixture.guarantee_checker.finish(&fixture.state);
    fixture
        .replication_checker
        .finish(fixture.entry.position.index, &fixture.state.freeze());
}

#[test]
#[should_panic(expected = "was applied, and the log ends at 1")]
fn detects_the_loss_of_an_applied_entry() {
    let mut fixture = CheckerFixture::new();
    fixture.submit();
    fixture
        .replication_checker
        .check_recovery(fixture.entry.position.index, LogIndex(1));
}

#[test]
#[should_panic(expected = "entry 3 differs between replicas")]
fn detects_diverging_entries() {
    let mut fixture = CheckerFixture::new();
    fixture.submit();
    fixture.entry.bytes = Some(b"other"[..].into());
    fixture.check_last_entry();
}

#[test]
#[should_panic(expected = "entry 3 differs between replicas")]
fn detects_diverging_terms() {
    let mut fixture = CheckerFixture::new();
    fixture.submit();
    fixture.entry.position.term = Term(2);
    fixture.check_last_entry();
}

#[test]
#[should_panic(expected = "entry 3: effects differ from the reference")]
fn detects_diverging_effects() {
    let mut fixture = CheckerFixture::new();
    fixture.submit();
    fixture.applied.effects.pop();
    fixture.check_last_entry();
}

#[test]
#[should_panic(expected = "entry 3: replies differ from the reference")]
fn detects_diverging_replies() {
    let mut fixture = CheckerFixture::new();
    fixture.submit();
    fixture.applied.replies[0] = Reply::Done;
    fixture.check_last_entry();
}

#[test]
#[should_panic(expected = "differ from the reference")]
fn detects_a_wrongly_restored_state() {
    let mut fixture = CheckerFixture::new();
    fixture.state = State::new();
    fixture.submit();
}

#[test]
#[should_panic(expected = "state differs from the reference after entry 8")]
fn detects_diverging_states_with_equal_effects() {
    let mut fixture = CheckerFixture::new();
    fixture.replication_checker.is_exhaustive = true;
    for _ in 0..6 {
        fixture.apply(vec![Command::Continue]);
    }
    fixture
        .replication_checker
        .compare_state(fixture.entry.position.index, &fixture.state.freeze());
    fixture
        .replication_checker
        .compare_state(fixture.entry.position.index, &State::new().freeze());
}

#[test]
#[should_panic(expected = "a durable snapshot covers it")]
fn detects_the_replay_of_a_compacted_entry() {
    let mut fixture = CheckerFixture::new();
    fixture.submit();
    fixture.replication_checker.forget_before(LogIndex(9));
    fixture.check_last_entry();
}

#[test]
#[should_panic(expected = "a replica has not caught up")]
fn detects_a_replica_that_never_catches_up() {
    let mut fixture = CheckerFixture::new();
    fixture
        .replication_checker
        .finish(LogIndex(1), &fixture.state.freeze());
}

#[test]
#[should_panic(expected = "an entry was skipped")]
fn detects_a_skipped_entry() {
    let mut fixture = CheckerFixture::new();
    fixture.entry.position.index.0 += 1;
    fixture.apply(vec![Command::Continue]);
}

#[test]
#[should_panic(expected = "fence 3 after 3")]
fn detects_a_non_increasing_fence() {
    let start = Effect::Start {
        worker: Default::default(),
        fence: Fence(3),
    };
    ReplicationChecker::default().check_fences(&[start.clone(), start]);
}

#[test]
#[should_panic(expected = "request 1 got conflicting responses")]
fn detects_conflicting_responses_to_a_request() {
    let mut fixture = CheckerFixture::new();
    fixture.submit();
    fixture
        .guarantee_checker
        .on_response(RequestId(1), &Reply::Done);
}

/// Checks the response to a client that queries an acknowledged run.
fn check_query(state: &State, fixture: &CheckerFixture) {
    let run = RunId::new("run");
    let mut history = linearizability::History::default();
    let invocation = history.invoke_submit(&run);
    history.complete(invocation, &run, ObservedResult::Created);
    let invocation = history.invoke();
    history.complete(
        invocation,
        &run,
        query_status(state, &StatusQuery(run.clone())),
    );
    assert_eq!(fixture.guarantee_checker.accepted_count(), 1);
    history.assert_linearizable();
}

#[test]
fn accepts_a_query_that_finds_an_acknowledged_run() {
    let mut fixture = CheckerFixture::new();
    fixture.submit();
    check_query(&fixture.state, &fixture);
}

#[test]
#[should_panic(expected = "history of run run is not linearizable")]
fn detects_a_query_that_misses_an_acknowledged_run() {
    let mut fixture = CheckerFixture::new();
    fixture.submit();
    check_query(&State::new(), &fixture);
}

#[test]
#[should_panic(expected = "run 1 is archived while running")]
fn detects_the_archiving_of_a_running_run() {
    let mut fixture = CheckerFixture::new();
    fixture.submit();
    fixture.archive();
}

#[test]
#[should_panic(expected = "was recorded as Succeeded")]
fn detects_an_outcome_missing_from_the_record() {
    let mut fixture = CheckerFixture::new();
    let fence = fixture.submit();
    fixture.report_outcome(fence, TrialStatus::Failed(ExitReason::Code(1)));
    let mut other = CheckerFixture::new();
    let fence = other.submit();
    other.report_outcome(fence, TrialStatus::Succeeded);
    fixture.lease_checker = other.lease_checker;
    fixture.archive();
}

#[test]
#[should_panic(expected = "was accepted and has no record")]
fn detects_a_run_that_never_ends() {
    let mut fixture = CheckerFixture::new();
    fixture.submit();
    fixture.guarantee_checker.finish(&fixture.state);
}

#[test]
#[should_panic(expected = "a worker's capacity has leaked")]
fn detects_a_leaked_lease() {
    let mut fixture = CheckerFixture::new();
    fixture.submit();
    GuaranteeChecker::default().finish(&fixture.state);
}

#[test]
#[should_panic(expected = "final state differs from the reference")]
fn detects_a_diverging_final_state() {
    let mut fixture = CheckerFixture::new();
    fixture
        .replication_checker
        .finish(fixture.entry.position.index, &State::new().freeze());
}

#[test]
#[should_panic(expected = "succeeded and is started again")]
fn detects_the_restart_of_a_succeeded_step() {
    let mut fixture = CheckerFixture::new();
    let worker = Default::default();
    let fence = fixture.submit();
    let start = fixture
        .state
        .start_message(worker, fence)
        .expect("the trial is leased");
    fixture.report_outcome(fence, TrialStatus::Succeeded);
    fixture.lease_checker.on_start_sent(&start);
}

/// Delivers the message that the outcome under this fence is recorded.
fn check_acknowledgement(fence_of: impl FnOnce(&mut CheckerFixture) -> Fence) {
    let mut fixture = CheckerFixture::new();
    let fence = fence_of(&mut fixture);
    fixture
        .lease_checker
        .check_delivery(&ToWorker::Recorded(vec![fence]));
}

#[test]
fn accepts_the_acknowledgement_of_a_committed_outcome() {
    check_acknowledgement(|fixture| {
        let fence = fixture.submit();
        fixture.report_outcome(fence, TrialStatus::Succeeded);
        fence
    });
}

#[test]
#[should_panic(expected = "is acknowledged without an entry")]
fn detects_the_acknowledgement_of_an_uncommitted_outcome() {
    check_acknowledgement(CheckerFixture::submit);
}

/// The log holds one outcome, but a second one under the same fence is also acknowledged.
#[test]
#[should_panic(expected = "has two outcomes")]
fn detects_two_outcomes_under_one_fence() {
    let mut fixture = CheckerFixture::new();
    let fence = fixture.submit();
    fixture.report_outcome(fence, TrialStatus::Succeeded);
    fixture.report_outcome(fence, TrialStatus::Succeeded);
    fixture.forge_recorded_outcome(fence, TrialStatus::Failed(ExitReason::Code(1)));
}

#[test]
#[should_panic(expected = "has two outcomes")]
fn detects_outcomes_under_two_fences_of_one_attempt() {
    let mut fixture = CheckerFixture::new();
    let worker = Default::default();
    let fence = fixture.submit();
    let mut start = fixture
        .state
        .start_message(worker, fence)
        .expect("the trial is leased");
    fixture.report_outcome(fence, TrialStatus::Succeeded);

    // This checker has seen the step start a second time before it ended.
    start.fence = Fence(fence.0 + 1);
    let mut lease_checker = LeaseChecker::default();
    lease_checker.on_start_sent(&StartTrial {
        fence,
        ..start.clone()
    });
    lease_checker.on_start_sent(&start);
    fixture.lease_checker = lease_checker;
    fixture.forge_recorded_outcome(fence, TrialStatus::Succeeded);
    fixture.forge_recorded_outcome(start.fence, TrialStatus::Succeeded);
}

#[test]
#[should_panic(expected = "an attempt at s0 of run 1 has two outcomes")]
fn detects_a_record_with_two_outcomes_for_one_attempt() {
    let mut fixture = CheckerFixture::new();
    let fence = fixture.submit();
    fixture.report_outcome(fence, TrialStatus::Succeeded);
    let mut nodes = node_records(&fixture.state, RunNo(1));
    let attempts = &mut nodes[0].attempts;
    attempts.insert(
        0,
        AttemptRecord {
            status: AttemptStatus::Failed,
            ..attempts[0].clone()
        },
    );
    assert_outcomes_recorded(RunNo(1), &nodes, &fixture.lease_checker);
}

#[test]
#[should_panic(expected = "has an outcome and was never sent")]
fn detects_the_outcome_of_an_unsent_trial() {
    let mut fixture = CheckerFixture::new();
    let fence = fixture.submit();
    fixture.lease_checker = LeaseChecker::default();
    fixture.report_outcome(fence, TrialStatus::Succeeded);
}

#[test]
#[should_panic(expected = "a kill by the worker is recorded")]
fn detects_a_kill_by_the_worker_recorded_as_an_outcome() {
    let mut fixture = CheckerFixture::new();
    let fence = fixture.submit();
    fixture.report_outcome(fence, TrialStatus::Failed(ExitReason::Signal(9)));
}

#[test]
#[should_panic(expected = "fence 1 twice")]
fn detects_a_fence_shared_by_two_trials() {
    let mut fixture = CheckerFixture::new();
    let fence = fixture.submit();
    let mut start = fixture
        .state
        .start_message(Default::default(), fence)
        .expect("the trial is leased");
    start.name.path = "another".into();
    fixture.lease_checker.on_start_sent(&start);
}

#[test]
#[should_panic(expected = "entry 3 differs between replicas")]
fn detects_an_entry_that_is_empty_on_one_replica() {
    let mut fixture = CheckerFixture::new();
    fixture.submit();
    fixture.entry.bytes = None;
    fixture.applied.clear();
    fixture.check_last_entry();
}

/// A worker kills the first process that it was told to run.
fn check_stop(fixture: CheckerFixture, restarts: u64) {
    let mut env = SimEnvironment::new(Vec::new(), Random::new(1));
    let mut worker = Worker::new(0, 1_000);
    worker.incarnation.number += restarts;
    env.replication_checker = fixture.replication_checker;
    env.check_stop(
        worker.id,
        worker.incarnation,
        Fence(1),
        StopCause::NotLeased,
    );
}

#[test]
fn a_cloned_worker_may_stop_trials_of_another_incarnation() {
    let mut fixture = CheckerFixture::new();
    fixture.submit();
    check_stop(fixture, 1);
}

#[test]
fn a_worker_may_stop_a_cancelled_trial() {
    let mut fixture = CheckerFixture::new();
    fixture.submit();
    let request = RequestId(7);
    let run = RunId::new("run");
    fixture.apply(vec![Command::Cancel {
        namespace: Namespace::DEFAULT,
        request,
        run,
        reason: String::new(),
    }]);
    check_stop(fixture, 0);
}

#[test]
#[should_panic(expected = "live lease 1 is stopped")]
fn detects_a_kill_under_a_live_lease() {
    let mut fixture = CheckerFixture::new();
    fixture.submit();
    check_stop(fixture, 0);
}

#[test]
#[should_panic(expected = "fence 1 waits and is stopped")]
fn detects_the_kill_of_a_waiting_trial() {
    let mut fixture = CheckerFixture::new();
    fixture.submit();
    let mut newer = Worker::new(0, 1_000);
    newer.incarnation.number += 1;
    fixture.apply(vec![Command::Hello(newer.hello(Span::from_secs(60)))]);
    check_stop(fixture, 0);
}

#[test]
#[should_panic(expected = "two runs have the id run")]
fn detects_a_duplicate_run_id() {
    let mut fixture = CheckerFixture::new();
    fixture.submit();
    let reply = Reply::Submitted {
        run: RunId::new("run"),
        number: RunNo(2),
    };
    fixture.guarantee_checker.on_response(RequestId(2), &reply);
}

#[test]
#[should_panic(expected = "run 1 has two different records")]
fn detects_a_changed_record() {
    let mut fixture = CheckerFixture::new();
    let fence = fixture.submit();
    fixture.report_outcome(fence, TrialStatus::Succeeded);
    fixture
        .guarantee_checker
        .check_record(&fixture.state, RunNo(1), &fixture.lease_checker);
    let mut other = CheckerFixture::new();
    let fence = other.submit();
    other.report_outcome(fence, TrialStatus::Failed(ExitReason::Code(1)));
    fixture
        .guarantee_checker
        .check_record(&other.state, RunNo(1), &LeaseChecker::default());
}
