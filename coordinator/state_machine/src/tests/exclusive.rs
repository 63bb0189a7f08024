//! `exclusive` and `idempotent: false` trials, and workers that never come back: no lease ends
//! early.

use dagmar_run_log::retry::RetrySelection;
use dagmar_run_log::{AttemptStatus, RunStatus};
use dagmar_scheduler::command::{ImportRun, WorkerHello};
use dagmar_scheduler::query::{UnschedulableReason, WaitReason};
use dagmar_state_types::effect::Effect;
use dagmar_state_types::payload::Payload;
use dagmar_state_types::reply::Reply;
use dagmar_types::ids::{ClusterId, Fence, Incarnation, RunNo, Session, WorkerId, WorkerNo};
use dagmar_types::lease::{HeldFence, LeaseState, ReturnedLease, TrialStatus};
use dagmar_types::limits::{LOST_AFTER, LOST_AFTER_MIN};
use dagmar_types::namespace::Namespace;
use dagmar_types::time::{LogTime, Span};

use super::builder::{Step, graph, map, task};
use super::harness::{Harness, WORKER, hello, nth_incarnation, outcome};
use super::leases::{attempts, ready};
use super::retry::imported_steps;
use crate::command::Command;

const OTHER_WORKER: WorkerId = WorkerId(8);

/// A harness with a run of these steps, on a worker that may disconnect.
fn setup(steps: &[Step]) -> (Harness, RunNo) {
    let mut harness = Harness::new(2);
    let run = harness.submit(&graph(steps), &[]);
    (harness, run)
}

/// The worker's daemon restarts and lists only these leases.
pub(super) fn next_incarnation(harness: &mut Harness, number: u64, held: &[(Fence, LeaseState)]) {
    let mut hello = hello(WORKER, number, 2);
    hello.local_session = None;
    hello.held = held
        .iter()
        .map(|(fence, state)| HeldFence {
            fence: *fence,
            state: *state,
        })
        .collect();
    harness
        .running
        .retain(|fence, _| held.iter().any(|entry| entry.0 == *fence));
    harness.apply(vec![Command::Hello(hello), ready(WORKER, number, number)]);
    harness.settle();
}

pub(super) fn advance(harness: &mut Harness, span: Span) {
    harness.time += span.0;
    harness.apply(vec![Command::Continue]);
    harness.settle();
}

fn return_lease(harness: &mut Harness, fence: Fence, started: bool) {
    harness.running.remove(&fence);
    let returned = vec![ReturnedLease::new(fence, started)];
    harness.apply(vec![Command::Returned {
        worker: WORKER,
        incarnation: nth_incarnation(1),
        returned,
    }]);
    harness.settle();
}

fn lose_worker(harness: &mut Harness, started: &[Fence], unsent: &[Fence]) {
    harness.apply(vec![Command::WorkerSuspended {
        worker: WORKER,
        session: Session(1),
    }]);
    harness.time += LOST_AFTER.0;
    let started = started.to_vec();
    let unsent = unsent.to_vec();
    let lost = Command::WorkerLost {
        worker: WORKER,
        started,
        unsent,
    };
    assert_eq!(harness.apply(vec![lost]), [Reply::Done]);

    harness.running.clear();
    harness.settle();
}

#[test]
fn an_exclusive_trial_waits_until_its_older_process_has_stopped() {
    let (mut harness, _) = setup(&[task("a").exclusive(), task("b")]);
    let a = harness.fence("a");
    let b = harness.fence("b");
    next_incarnation(&mut harness, 2, &[]);
    assert_eq!(
        harness.running_paths(),
        ["b"],
        "a non-exclusive trial reruns at once"
    );
    assert!(harness.fence("b") > b);

    advance(&mut harness, Span(LOST_AFTER.0 - 1));
    assert_eq!(harness.running_paths(), ["b"]);
    advance(&mut harness, Span(1));
    assert!(harness.fence("a") > a);
}

/// Removes the worker, whose processes may live on, and adds another.
fn replace_worker(harness: &mut Harness) {
    harness.running.clear();
    harness.apply(vec![
        Command::RemoveWorker { worker: WORKER },
        Command::Hello(hello(OTHER_WORKER, 1, 4)),
    ]);
    harness.settle();
}

/// Archives the ended run, and starts its next generation.
fn retry_run(harness: &mut Harness, run: RunNo, steps: &[Step]) {
    let graph = graph(steps);
    let steps = imported_steps(
        harness,
        run,
        &graph,
        RetrySelection::Named(["a".into()].into()),
    );
    let steps = Payload::Inline(steps.expect("the step exists"));
    harness.apply(vec![Command::Archived {
        namespace: Namespace::DEFAULT,
        runs: vec![run],
    }]);
    harness.expect_run(&graph);
    let submit = harness.submission("run-1", &graph, &[]);
    harness.apply(vec![Command::Import(Box::new(ImportRun {
        submit,
        generation: 1,
        steps,
    }))]);
    harness.settle();
}

#[track_caller]
fn check_starts_after(harness: &mut Harness, path: &str, wait: Span) {
    advance(harness, Span(wait.0 - 1));
    assert!(
        !harness.running_paths().contains(&path),
        "the lost process may still run"
    );
    advance(harness, Span(1));
    assert!(harness.running_paths().contains(&path));
}

#[test]
fn a_retried_step_waits_for_its_lost_process() {
    let (mut harness, run) = setup(&[task("a").exclusive().non_idempotent(), task("b")]);
    replace_worker(&mut harness);
    let elapsed = Span::from_secs(10);
    advance(&mut harness, elapsed);
    assert_eq!(harness.retry(run, "a"), Ok(()));
    let until = LogTime(LOST_AFTER.0);
    assert_eq!(
        harness.wait_reasons(run, Some("a")),
        [WaitReason::LostProcess { until, attempt: 2 }]
    );
    check_starts_after(&mut harness, "a", Span(LOST_AFTER.0 - elapsed.0));
}

#[test]
fn a_retried_run_waits_for_its_lost_process() {
    type End = fn(&mut Harness, RunNo);
    let unknown: End = |harness, _| replace_worker(harness);
    let cancel_before_loss: End = |harness, run| {
        harness.cancel(run);
        replace_worker(harness);
    };
    let cancel_after_loss: End = |harness, run| {
        replace_worker(harness);
        harness.cancel(run);
    };
    let crash_limit: End = |harness, _| {
        for crash in 1..=harness.state.ruleset.crash_limit {
            advance(harness, LOST_AFTER);
            next_incarnation(harness, u64::from(crash) + 1, &[]);
        }
    };

    for (step, end) in [
        (task("a").non_idempotent(), unknown),
        (task("a"), cancel_before_loss),
        (task("a"), cancel_after_loss),
        (task("a"), crash_limit),
    ] {
        let steps = [step.exclusive()];
        let (mut harness, run) = setup(&steps);
        end(&mut harness, run);
        assert!(harness.ended.contains_key(&run));
        retry_run(&mut harness, run, &steps);
        check_starts_after(&mut harness, "a", LOST_AFTER);
    }
}

#[test]
fn a_lost_process_delays_only_its_own_item_and_run() {
    let graph = graph(&[map("m", "xs", &[task("a").exclusive().non_idempotent()])]);
    let mut harness = Harness::new(1);
    let run = harness.submit(&graph, &[("xs", "[1, 2]")]);
    replace_worker(&mut harness);
    assert_eq!(harness.retry(run, "m.0"), Ok(()));
    assert_eq!(harness.running_paths(), ["m.1.a"]);
    harness.submit(&graph, &[("xs", "[1]")]);
    assert_eq!(harness.running_paths(), ["m.1.a", "m.0.a"]);
    advance(&mut harness, LOST_AFTER);
    assert_eq!(harness.running_paths(), ["m.1.a", "m.0.a", "m.0.a"]);
}

#[test]
fn unstarted_leases_of_a_worker_with_intact_records_are_regranted() {
    let mut harness = Harness::new(0);
    let run = harness.submit(
        &graph(&[task("a").exclusive(), task("once").non_idempotent()]),
        &[],
    );
    let restart = |harness: &mut Harness, number| {
        let incarnation = Incarnation {
            number,
            nonce: 7 << 32 | number,
        };
        let hello = hello(WORKER, number, 2);
        let hello = WorkerHello {
            incarnation,
            local_session: None,
            ..hello
        };
        let worker = WORKER;
        let session = Session(number);
        let reacquire = Vec::new();
        let ready = Command::WorkerReady {
            worker,
            incarnation,
            session,
            reacquire,
        };
        harness.running.clear();
        harness.apply(vec![Command::Hello(hello), ready]);
        harness.settle();
    };

    restart(&mut harness, 2);
    let a = harness.fence("a");
    let once = harness.fence("once");
    restart(&mut harness, 3);
    assert!(harness.fence("a") > a && harness.fence("once") > once);

    harness.succeed("a", &[]);
    harness.succeed("once", &[]);
    assert_eq!(harness.ended.get(&run), Some(&RunStatus::Succeeded));
}

#[test]
fn an_outcome_of_the_older_process_of_an_exclusive_trial_still_counts() {
    let (mut harness, run) = setup(&[task("a").exclusive()]);
    let a = harness.fence("a");
    next_incarnation(&mut harness, 2, &[]);
    harness.finish(a, TrialStatus::Succeeded, &[]);
    assert_eq!(harness.acks, [(a, true)]);
    assert_eq!(harness.ended.get(&run), Some(&RunStatus::Succeeded));
    advance(&mut harness, LOST_AFTER);
    assert!(harness.running_paths().is_empty());
}

#[test]
fn an_exclusive_trial_of_a_lost_worker_is_regranted_immediately() {
    let (mut harness, _) = setup(&[task("a").exclusive()]);
    let a = harness.fence("a");
    lose_worker(&mut harness, &[a], &[]);
    harness.apply(vec![Command::Hello(hello(OTHER_WORKER, 1, 1))]);
    assert!(harness.fence("a") > a);
}

/// Checks that the attempt ended `unknown` and no other was made, although attempts are left.
#[track_caller]
fn check_unknown(harness: &Harness, run: RunNo) {
    assert_eq!(harness.ended.get(&run), Some(&RunStatus::Failed));
    assert_eq!(attempts(harness, run), [AttemptStatus::Unknown]);
    assert!(harness.running_paths().is_empty());
}

#[test]
fn a_trial_that_may_have_run_and_is_not_idempotent_never_runs_again() {
    let steps = [task("a").non_idempotent().attempts(3)];
    let (mut restarted, run) = setup(&steps);
    let late = restarted.fence("a");
    next_incarnation(&mut restarted, 2, &[]);
    check_unknown(&restarted, run);
    restarted.finish(late, TrialStatus::Succeeded, &[]);
    assert_eq!(
        restarted.acks,
        [(late, false)],
        "the attempt has already ended"
    );

    let (mut silent, run) = setup(&steps);
    lose_worker(&mut silent, &[], &[]);
    check_unknown(&silent, run);

    let (mut stopped, run) = setup(&steps);
    let fence = stopped.fence("a");
    return_lease(&mut stopped, fence, true);
    check_unknown(&stopped, run);

    let (mut removed, run) = setup(&steps);
    removed.running.clear();
    removed.apply(vec![Command::RemoveWorker { worker: WORKER }]);
    removed.settle();
    check_unknown(&removed, run);
}

#[test]
fn a_lease_never_sent_or_returned_unstarted_is_granted_again() {
    let steps = [task("a").non_idempotent()];
    let (mut unsent, _) = setup(&steps);
    let fence = unsent.fence("a");
    lose_worker(&mut unsent, &[], &[fence]);
    unsent.apply(vec![Command::Hello(hello(OTHER_WORKER, 1, 1))]);
    assert!(unsent.fence("a") > fence);

    let (mut unstarted, run) = setup(&steps);
    let fence = unstarted.fence("a");
    return_lease(&mut unstarted, fence, false);
    advance(&mut unstarted, Span::from_secs(1));
    unstarted.succeed("a", &[]);
    assert_eq!(unstarted.ended.get(&run), Some(&RunStatus::Succeeded));

    let (mut retained, _) = setup(&steps);
    let fence = retained.fence("a");
    next_incarnation(&mut retained, 2, &[(fence, LeaseState::Running)]);
    assert_eq!(
        retained.fence("a"),
        fence,
        "a new incarnation keeps the leases it lists"
    );
}

#[test]
fn exclusive_and_non_idempotent_trials_are_not_prefetched() {
    for guarded in [task("x").exclusive(), task("x").non_idempotent()] {
        let step = |number| Step {
            name: format!("t{number}"),
            ..guarded.clone()
        };
        let steps: Vec<Step> = (0..40).map(step).collect();
        let (mut harness, _) = setup(&steps);
        harness.succeed("t0", &[]);
        assert_eq!(
            harness.running.len(),
            2,
            "even short trials are not prefetched"
        );
    }
}

#[test]
fn losing_an_unstarted_lease_does_not_count_as_a_crash() {
    let (mut harness, run) = setup(&[task("a")]);
    for session in 1..=7 {
        let fence = harness.fence("a");
        let unsent = if session % 2 == 0 {
            vec![fence]
        } else {
            Vec::new()
        };

        let started = unsent.clone();
        harness.apply(vec![Command::WorkerSuspended {
            worker: WORKER,
            session: Session(session),
        }]);
        harness.time += LOST_AFTER.0;
        harness.apply(vec![
            Command::WorkerLost {
                worker: WORKER,
                started,
                unsent,
            },
            ready(WORKER, 1, session + 1),
        ]);
        harness.running.remove(&fence);
    }
    harness.succeed("a", &[]);
    assert_eq!(harness.ended.get(&run), Some(&RunStatus::Succeeded));
}

#[test]
fn commands_of_another_incarnation_or_an_older_session_are_ignored() {
    let (mut harness, _) = setup(&[task("a")]);
    let a = harness.fence("a");
    next_incarnation(&mut harness, 2, &[(a, LeaseState::Running)]);

    // A stale incarnation, copied with its disk, returns what the newer one runs.
    let returned = vec![ReturnedLease::new(a, false)];
    let older = Command::Returned {
        worker: WORKER,
        incarnation: nth_incarnation(1),
        returned: returned.clone(),
    };
    assert_eq!(harness.apply(vec![older]), [Reply::Dropped]);
    assert_eq!(
        harness.state.leases_of(WorkerNo(0)).collect::<Vec<_>>(),
        [a]
    );

    harness.apply(vec![Command::WorkerSuspended {
        worker: WORKER,
        session: Session(2),
    }]);
    assert_eq!(harness.apply(vec![ready(WORKER, 1, 9)]), [Reply::Dropped]);
    assert_eq!(harness.apply(vec![ready(WORKER, 2, 1)]), [Reply::Dropped]);

    let current = Command::Returned {
        worker: WORKER,
        incarnation: nth_incarnation(2),
        returned,
    };
    assert_eq!(harness.apply(vec![current]), [Reply::Done]);
    assert_eq!(harness.state.leases_of(WorkerNo(0)).count(), 0);
}

#[test]
fn a_worker_returns_only_its_own_leases() {
    let (mut harness, _) = setup(&[task("a")]);
    let a = harness.fence("a");
    harness.apply(vec![Command::Hello(hello(OTHER_WORKER, 1, 2))]);
    let returned = vec![ReturnedLease::new(a, false)];
    let stray = Command::Returned {
        worker: OTHER_WORKER,
        incarnation: nth_incarnation(1),
        returned,
    };
    assert_eq!(harness.apply(vec![stray]), [Reply::Done]);
    assert_eq!(
        harness.state.leases_of(WorkerNo(0)).collect::<Vec<_>>(),
        [a]
    );
}

#[test]
fn leader_changes_do_not_reset_the_absence_of_a_worker() {
    let mut harness = Harness::new(1);
    harness.submit(&graph(&[task("a")]), &[]);
    let elected = 10;
    for time in [elected, LOST_AFTER.0] {
        harness.time = time;
        harness.apply(vec![Command::leader_up()]);
    }

    harness.time = elected + LOST_AFTER.0;
    let lost = Command::WorkerLost {
        worker: WORKER,
        started: vec![],
        unsent: vec![],
    };
    assert_eq!(harness.apply(vec![lost]), [Reply::Done]);
}

#[test]
fn a_drained_worker_finishes_its_leases_and_gets_no_more() {
    let steps: Vec<_> = (0..5).map(|number| task(&format!("t{number}"))).collect();
    let (mut harness, run) = setup(&steps);
    let held: Vec<Fence> = harness.state.leases_of(WorkerNo(0)).collect();
    harness.apply(vec![Command::Drain {
        worker: WORKER,
        enabled: true,
    }]);
    let recall = |fence: &Fence| Effect::Recall {
        worker: WorkerNo(0),
        fence: *fence,
    };
    assert_eq!(
        harness.applied.effects,
        held.iter().map(recall).collect::<Vec<_>>()
    );

    harness.return_lease(held[1]);
    harness.succeed("t0", &[]);
    assert!(harness.running_paths().is_empty());

    let Some(WaitReason::Unschedulable { workers, .. }) =
        harness.wait_reasons(run, Some("t4")).into_iter().next()
    else {
        panic!("it waits for a worker")
    };

    assert_eq!(workers, [("w7".into(), UnschedulableReason::Draining)]);
    // Only the opposite command clears a drain.
    next_incarnation(&mut harness, 2, &[]);
    assert!(harness.running_paths().is_empty());

    harness.apply(vec![Command::Drain {
        worker: WORKER,
        enabled: false,
    }]);
    harness.settle();
    assert!(harness.running_paths().len() >= 2);
}

#[test]
fn worker_removal_is_permanent_and_exclusive_trials_wait() {
    let (mut harness, _) = setup(&[task("a").exclusive(), task("b")]);
    let a = harness.fence("a");
    harness.running.clear();
    harness.apply(vec![Command::Hello(hello(OTHER_WORKER, 1, 2))]);
    let removed = vec![Command::RemoveWorker { worker: WORKER }];
    assert_eq!(harness.apply(removed.clone()), [Reply::Done]);
    assert!(harness.applied.effects.contains(&Effect::Stale {
        worker: WorkerNo(0)
    }));

    harness.settle();
    assert_eq!(harness.running_paths(), ["b"]);
    for refused in [Command::Hello(hello(WORKER, 9, 2)), ready(WORKER, 1, 9)] {
        assert_eq!(harness.apply(vec![refused]), [Reply::Dropped]);
    }

    assert_eq!(
        harness.apply(removed),
        [Reply::Done],
        "removal is idempotent"
    );
    assert!(harness.applied.effects.is_empty());

    advance(&mut harness, LOST_AFTER);
    assert!(harness.fence("a") > a);
    assert_eq!(harness.state.leases_of(WorkerNo(0)).count(), 0);
}

#[test]
fn a_restored_cluster_rejects_old_workers_and_fences() {
    let (mut harness, run) = setup(&[task("a"), task("b").exclusive()]);
    let a = harness.fence("a");
    let restored = || {
        vec![
            Command::leader_up(),
            Command::Restored {
                cluster: ClusterId(5),
            },
        ]
    };

    harness.running.clear();
    harness.apply(restored());
    harness.settle();
    assert_eq!(attempts(&harness, run)[0], AttemptStatus::Lost);
    assert_eq!(
        harness.apply(vec![Command::Hello(hello(WORKER, 2, 2))]),
        [Reply::Dropped]
    );

    harness.apply(vec![Command::Hello(hello(OTHER_WORKER, 1, 2))]);
    let regranted = harness.fence("a");
    assert_eq!(
        regranted,
        Fence(1 << 48 | 1),
        "above every fence of the old cluster"
    );
    assert_eq!(
        harness.running_paths(),
        ["a"],
        "b may still run on the old cluster"
    );

    // A lease that the old cluster granted after the backup was never recorded here.
    let foreign_fence = Fence(a.0 + 1_000);
    let outcomes = vec![outcome(foreign_fence, TrialStatus::Succeeded, &[])];
    harness.apply(vec![Command::Outcomes {
        worker: OTHER_WORKER,
        outcomes,
    }]);
    assert_eq!(harness.acks, [(foreign_fence, false)]);

    advance(&mut harness, LOST_AFTER);
    assert_eq!(harness.running_paths(), ["a", "b"]);
    // A second leader of the restored cluster repeats the command.
    harness.apply(restored());
    assert_eq!(harness.state.leases_of(WorkerNo(1)).count(), 2);
}

#[test]
fn a_restored_cluster_waits_for_exclusive_steps_that_started_after_the_backup() {
    let mut harness = Harness::new(0);
    let run = harness.submit(&graph(&[task("queued").exclusive(), task("plain")]), &[]);
    harness.apply(vec![
        Command::Restored {
            cluster: ClusterId(5),
        },
        Command::Hello(hello(OTHER_WORKER, 1, 4)),
    ]);

    // A schedule can start a run again that the backup does not have.
    harness.submit(&graph(&[task("repeated").exclusive()]), &[]);
    assert_eq!(harness.running_paths(), ["plain"]);
    let until = LogTime(LOST_AFTER_MIN.0);
    assert_eq!(
        harness.wait_reasons(run, Some("queued")),
        [WaitReason::Restored { until }]
    );
    assert_eq!(harness.state.next_deadline(), Some(until));

    check_starts_after(&mut harness, "queued", LOST_AFTER_MIN);
    assert!(harness.running_paths().contains(&"repeated"));
    assert_eq!(harness.state.next_deadline(), None);
}

#[test]
fn a_run_archived_after_the_backup_keeps_only_its_summary() {
    // After the restore: an expired lease, a timer, and a trial that never had a worker.
    let (mut harness, run) = setup(&[task("a"), task("b").exclusive(), task("c")]);
    harness.running.clear();
    harness.apply(vec![Command::Restored {
        cluster: ClusterId(5),
    }]);
    let id = harness
        .state
        .run(run)
        .expect("the run is live")
        .run_id()
        .clone();
    harness
        .state
        .mark_archived_after_backup(&Namespace::DEFAULT, &id, 0, RunStatus::Succeeded);
    let summary = harness.state.within_default().find_summary(&id);
    assert_eq!(
        summary.map(|summary| summary.status),
        Some(RunStatus::Succeeded)
    );
    assert_eq!(harness.state.check(), Ok(()));
}
