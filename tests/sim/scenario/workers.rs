//! Workers that return, are drained or removed, and the effect on their leases.

use dagmar_run_log::RunStatus;
use dagmar_state_machine::command::Command;
use dagmar_state_types::effect::Effect;
use dagmar_types::graph::ExecutionGuarantees;
use dagmar_types::ids::{Incarnation, RunNo, Session, WorkerId, WorkerNo};
use dagmar_types::lease::{HeldFence, LeaseState, ReturnedLease, TrialStatus};
use dagmar_types::limits::{CRASH_LIMIT, RESERVE_AFTER};
use dagmar_types::time::{BootTime, LogTime, Span};

use super::state_fixture::{LOST_AFTER, StateFixture};
use crate::executor::outcome;

const ONE: WorkerId = WorkerId(1);
const TWO: WorkerId = WorkerId(2);
const EXCLUSIVE: ExecutionGuarantees = ExecutionGuarantees {
    exclusive: true,
    at_most_once: false,
};

#[test]
fn a_trial_fails_after_five_worker_crashes() {
    let mut fixture = StateFixture::new();
    fixture.register(ONE, 1, Vec::new());
    assert_eq!(fixture.submit(ExecutionGuarantees::default()).len(), 1);

    for crashes in 0..CRASH_LIMIT {
        let granted = fixture.register(ONE, 2 + u64::from(crashes), Vec::new());
        let is_last = crashes + 1 == CRASH_LIMIT;
        assert_eq!(
            granted.is_empty(),
            is_last,
            "after crash {crashes}: {granted:?}"
        );
    }
    let status = fixture.state.run(RunNo(1)).map(|run| run.status());
    assert_eq!(status, Some(RunStatus::Failed));
}

#[test]
fn exclusive_trials_of_a_removed_worker_wait() {
    let mut fixture = StateFixture::new();
    fixture.register(ONE, 1, Vec::new());
    assert_eq!(fixture.submit(EXCLUSIVE).len(), 1);

    fixture.register(TWO, 1, Vec::new());
    let granted = fixture.apply(vec![Command::RemoveWorker { worker: ONE }]);
    assert_eq!(granted, [], "the old process may still run");

    fixture.now = fixture.now + Span(LOST_AFTER.0 - 1);
    assert_eq!(
        fixture.apply(vec![Command::Continue]),
        [],
        "the old process may still run"
    );

    fixture.now = LogTime(fixture.now.0 + 1);
    let granted = fixture.apply(vec![Command::Continue]);
    assert_eq!(
        granted.iter().map(|grant| grant.0).collect::<Vec<_>>(),
        [WorkerNo(1)]
    );
}

#[test]
fn a_drained_worker_that_returns_is_still_drained() {
    let mut fixture = StateFixture::new();
    fixture.register(ONE, 1, Vec::new());
    fixture.apply(vec![Command::Drain {
        worker: ONE,
        enabled: true,
    }]);
    fixture.register(ONE, 2, Vec::new());
    assert_eq!(
        fixture.submit(ExecutionGuarantees::default()),
        [],
        "the worker is draining"
    );

    let granted = fixture.apply(vec![Command::Drain {
        worker: ONE,
        enabled: false,
    }]);
    assert_eq!(granted.len(), 1);
}

#[test]
fn an_older_incarnation_cannot_return_leases() {
    let mut fixture = StateFixture::new();
    fixture.register(ONE, 1, Vec::new());
    let granted = fixture.submit(ExecutionGuarantees::default());
    let [(_, fence)] = granted[..] else {
        panic!("one lease is granted: {granted:?}")
    };

    fixture.register(
        ONE,
        2,
        vec![HeldFence {
            fence,
            state: LeaseState::Running,
        }],
    );
    let incarnation = Incarnation {
        number: 1,
        nonce: 1,
    };
    let returned = vec![ReturnedLease::new(fence, true)];
    let granted = fixture.apply(vec![Command::Returned {
        worker: ONE,
        incarnation,
        returned,
    }]);
    assert_eq!(granted, [], "the trial is not granted again");
    assert!(
        fixture.state.lease(fence).is_some(),
        "the newer incarnation keeps its lease"
    );
}

#[test]
fn exclusive_trials_of_an_older_incarnation_wait() {
    let mut fixture = StateFixture::new();
    fixture.register(ONE, 1, Vec::new());
    assert_eq!(fixture.submit(EXCLUSIVE).len(), 1);
    assert_eq!(
        fixture.register(ONE, 2, Vec::new()),
        [],
        "the older incarnation may still run"
    );
    fixture.now = fixture.now + LOST_AFTER;
    assert_eq!(fixture.apply(vec![Command::Continue]).len(), 1);
}

#[test]
fn the_end_of_an_older_session_does_not_suspend_the_worker() {
    let mut fixture = StateFixture::new();
    fixture.register(ONE, 1, Vec::new());
    fixture.register(ONE, 1, Vec::new());
    fixture.apply(vec![Command::WorkerSuspended {
        worker: ONE,
        session: Session(1),
    }]);
    assert_eq!(
        fixture.submit(ExecutionGuarantees::default()).len(),
        1,
        "it is ready in its second session"
    );
}

#[test]
fn at_most_once_trials_are_not_granted_ahead() {
    let mut fixture = StateFixture::new();
    fixture.register(ONE, 1, Vec::new());
    let mut granted = fixture.submit_steps(
        3,
        ExecutionGuarantees {
            exclusive: false,
            at_most_once: true,
        },
    );
    for _ in 0..3 {
        assert_eq!(granted.len(), 1, "the worker has room for one: {granted:?}");
        let outcomes = vec![outcome(granted[0].1, TrialStatus::Succeeded, BootTime(1))];
        granted = fixture.apply(vec![Command::Outcomes {
            worker: ONE,
            outcomes,
        }]);
    }
}

#[test]
fn an_at_most_once_trial_of_a_lost_worker_counts_as_started() {
    let mut fixture = StateFixture::new();
    fixture.register(ONE, 1, Vec::new());
    assert_eq!(
        fixture
            .submit(ExecutionGuarantees {
                exclusive: false,
                at_most_once: true
            })
            .len(),
        1
    );

    fixture.register(TWO, 1, Vec::new());
    fixture.apply(vec![Command::WorkerSuspended {
        worker: ONE,
        session: Session(1),
    }]);
    fixture.now = fixture.now + LOST_AFTER;
    let started = Vec::new();
    let unsent = Vec::new();
    let granted = fixture.apply(vec![Command::WorkerLost {
        worker: ONE,
        started,
        unsent,
    }]);
    assert_eq!(granted, [], "the trial may have run");

    let status = fixture.state.run(RunNo(1)).map(|run| run.status());
    assert_eq!(status, Some(RunStatus::Failed));
}

#[test]
fn no_lease_is_recalled_for_a_reserved_worker() {
    let mut fixture = StateFixture::new();
    let guarantees = ExecutionGuarantees::default();
    fixture.register(ONE, 1, Vec::new());
    fixture.register_with_cpus(TWO, 1, Vec::new(), 2_000);
    let granted = fixture.submit_steps(3, guarantees);
    fixture.submit_with_cpus(1, guarantees, 2_000);
    fixture.now = fixture.now + RESERVE_AFTER;
    fixture.apply(vec![Command::Continue]);
    let on_second_worker = granted.iter().find(|(worker, _)| *worker == WorkerNo(1));
    let (_, fence) = on_second_worker.expect("the second worker runs two trials");
    let outcomes = vec![outcome(*fence, TrialStatus::Succeeded, BootTime(1))];
    fixture.apply(vec![Command::Outcomes {
        worker: TWO,
        outcomes,
    }]);
    let granted = fixture.submit(guarantees);
    assert_eq!(
        granted.iter().map(|grant| grant.0).collect::<Vec<_>>(),
        [WorkerNo(0)],
        "ahead"
    );

    let is_recall = |effect: &&Effect| matches!(effect, Effect::Recall { .. });
    let recalled = fixture.applied.effects.iter().find(is_recall);
    assert_eq!(recalled, None, "it would only be granted ahead again");
}

#[test]
fn a_reassigned_trial_is_killed_on_its_old_worker() {
    let mut fixture = StateFixture::new();
    fixture.register(ONE, 1, Vec::new());
    let granted = fixture.submit(ExecutionGuarantees::default());
    let [(_, fence)] = granted[..] else {
        panic!("one lease is granted: {granted:?}")
    };

    fixture.apply(vec![Command::WorkerSuspended {
        worker: ONE,
        session: Session(1),
    }]);
    fixture.now = fixture.now + LOST_AFTER;
    let started = vec![fence];
    let unsent = Vec::new();
    fixture.apply(vec![Command::WorkerLost {
        worker: ONE,
        started,
        unsent,
    }]);
    assert_eq!(
        fixture.register(TWO, 1, Vec::new()).len(),
        1,
        "the waiting trial is granted"
    );

    let incarnation = Incarnation {
        number: 1,
        nonce: 1,
    };
    let session = Session(9);
    let regains = vec![fence];
    fixture.apply(vec![Command::WorkerReady {
        worker: ONE,
        incarnation,
        session,
        reacquire: regains,
    }]);
    let kill = Effect::Kill {
        worker: WorkerNo(0),
        fence,
    };
    assert!(
        fixture.applied.effects.contains(&kill),
        "the old process is killed"
    );
    assert!(
        fixture.state.lease(fence).is_none(),
        "the old lease is not regained"
    );
}
