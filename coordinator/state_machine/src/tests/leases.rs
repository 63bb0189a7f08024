//! Leases, workers and time: grants, losses, attempts, timers, and wait reasons.

use dagmar_interpreter::query::RunningTrials;
use dagmar_interpreter::state::lease::RECORDED_OUTCOMES_MAX;
use dagmar_run_log::{AttemptRecord, AttemptStatus, NodeStatus, RunLogEntry, RunStatus};
use dagmar_scheduler::query::{RunView, UnschedulableReason, WaitReason};
use dagmar_state_types::effect::Effect;
use dagmar_state_types::reply::Reply;
use dagmar_types::graph::Graph;
use dagmar_types::ids::{Fence, RunNo, Session, WorkerId, WorkerNo};
use dagmar_types::lease::{ExitReason, LogRange, Outcome, TrialStatus};
use dagmar_types::limits::{CRASH_LIMIT, LOST_AFTER, LOST_AFTER_MIN, LOST_ATTEMPTS_MAX};
use dagmar_types::time::{Span, WallTime};

use super::builder::{graph, task};
use super::harness::{Harness, WORKER, hello, nth_incarnation, outcome};
use crate::command::Command;

#[test]
fn retries_back_off_exponentially() {
    let mut harness = Harness::new(1);
    let step = task("a").attempts(3).backoff(Span::from_secs(2));
    let run = harness.submit(&graph(&[step]), &[]);
    for delay in [2, 4] {
        harness.fail("a");
        assert!(harness.running.is_empty(), "the next attempt waits");
        let until = dagmar_types::time::LogTime(harness.time + delay * 1_000_000);
        assert_eq!(harness.state.next_deadline(), Some(until));
        let attempt = if delay == 2 { 2 } else { 3 };
        assert_eq!(
            harness.wait_reasons(run, Some("a")),
            [WaitReason::Backoff { until, attempt }]
        );
        harness.time = until.0;
        harness.apply(vec![Command::Continue]);
    }

    harness.succeed("a", &[]);
    assert_eq!(harness.ended.get(&run), Some(&RunStatus::Succeeded));
    let attempts = attempts(&harness, run);
    let failed = AttemptStatus::Failed;
    assert_eq!(attempts, [failed, failed, AttemptStatus::Succeeded]);
}

pub fn ready(worker: WorkerId, incarnation: u64, session: u64) -> Command {
    let incarnation = nth_incarnation(incarnation);
    let session = Session(session);
    Command::WorkerReady {
        worker,
        incarnation,
        session,
        reacquire: Vec::new(),
    }
}

pub fn attempts(harness: &Harness, run: RunNo) -> Vec<AttemptStatus> {
    attempt_records(harness, run)
        .iter()
        .map(|attempt| attempt.status)
        .collect()
}

fn attempt_numbers(harness: &Harness, run: RunNo) -> Vec<u32> {
    attempt_records(harness, run)
        .iter()
        .map(|attempt| attempt.number)
        .collect()
}

fn attempt_records(harness: &Harness, run: RunNo) -> Vec<AttemptRecord> {
    let records = harness
        .state
        .node_records(run)
        .expect("the run is not archived");
    let nodes = records.filter_map(|entry| match entry {
        dagmar_run_log::RunLogEntry::Node(node) => Some(node),
        _ => None,
    });
    nodes.flat_map(|node| node.attempts).collect()
}

#[test]
fn a_cancel_runs_no_handler() {
    let mut harness = Harness::new(1);
    let run = harness.submit(
        &graph(&[task("a").on_failure("h"), task("h"), task("b")]),
        &[],
    );
    harness.cancel(run);
    let fence = harness.fence("a");
    assert_eq!(harness.cancels, [fence]);
    harness.finish(fence, TrialStatus::Cancelled, &[]);
    assert_eq!(harness.status_line(run), "a⊘ b⊘ h–");
    assert_eq!(harness.ended.get(&run), Some(&RunStatus::Cancelled));
}

#[test]
fn a_run_fails_at_its_time_limit() {
    let limited = Graph {
        time_limit: Some(Span::from_secs(60)),
        ..graph(&[task("a").on_failure("h"), task("h")])
    };
    let mut harness = Harness::new(1);
    let run = harness.submit(&limited, &[]);
    assert_eq!(
        harness.state.next_deadline(),
        Some(dagmar_types::time::LogTime(60_000_000))
    );

    harness.time = 60_000_000;
    harness.apply(vec![Command::Continue]);
    harness.settle();
    let fence = harness.fence("a");
    assert_eq!(harness.cancels, [fence]);

    harness.finish(fence, TrialStatus::Cancelled, &[]);
    assert_eq!(harness.status_line(run), "a⊘ h–");
    let record = harness.state.run(run).expect("the run exists").record();
    assert_eq!(
        (record.status, record.reason.as_str()),
        (RunStatus::Failed, "time limit")
    );
}

#[test]
fn an_outcome_is_recorded_once_and_duplicates_are_acknowledged() {
    let mut harness = Harness::new(1);
    harness.submit(&graph(&[task("a").attempts(2)]), &[]);
    let first = harness.fence("a");
    let failed = TrialStatus::Failed(ExitReason::Code(1));
    harness.finish(first, failed, &[]);
    let second = harness.fence("a");
    assert!(second > first);

    // The same outcome again is accepted; a different one under the same fence is refused.
    harness.finish(first, failed, &[]);
    harness.finish(first, TrialStatus::Succeeded, &[]);
    harness.finish(second, TrialStatus::Succeeded, &[("x", "1")]);
    harness.finish(second, TrialStatus::Succeeded, &[("x", "1")]);
    harness.finish(second, TrialStatus::Succeeded, &[("x", "2")]);
    harness.finish(Fence(999), TrialStatus::Succeeded, &[]);
    let expected = [
        (first, true),
        (first, true),
        (first, false),
        (second, true),
        (second, true),
        (second, false),
        (Fence(999), false),
    ];
    assert_eq!(harness.acks, expected);
}

#[test]
fn an_outcome_cannot_name_the_output_of_another_trial() {
    let mut harness = Harness::new(2);
    harness.submit(&graph(&[task("a"), task("b")]), &[]);
    let a = harness.fence("a");
    let b = harness.fence("b");
    let log = Some(LogRange {
        fence: a,
        length: 9,
        ..LogRange::default()
    });
    let outcomes = [a, b].map(|fence| Outcome {
        log,
        ..outcome(fence, TrialStatus::Succeeded, &[])
    });
    harness.apply(vec![Command::Outcomes {
        worker: WORKER,
        outcomes: outcomes.into(),
    }]);
    let run = harness.state.runs().next().unwrap();
    let logs = run.node_records().map(|entry| match entry {
        RunLogEntry::Node(node) => node.attempts[0].log.map(|log| (log.worker, log.fence)),
        _ => unreachable!("the run has only tasks"),
    });
    assert_eq!(Vec::from_iter(logs), [Some((WORKER.short(), a)), None]);
}

#[test]
fn an_outcome_repeated_after_the_deduplication_window_is_refused() {
    let mut harness = Harness::new(1);
    harness.submit(&graph(&[task("a"), task("b")]), &[]);
    let early = harness.fence("a");
    harness.succeed("a", &[]);

    // As if this many leases had been granted in between.
    for state in [&mut harness.state, &mut harness.replica] {
        state
            .scheduler
            .leases
            .skip_fences(RECORDED_OUTCOMES_MAX - 2);
    }
    harness.submit(&graph(&[task("c")]), &[]);
    harness.succeed("b", &[]);
    let late = harness.fence("c");
    assert_eq!(
        late.0 % RECORDED_OUTCOMES_MAX,
        early.0 % RECORDED_OUTCOMES_MAX
    );

    harness.finish(early, TrialStatus::Succeeded, &[]);
    harness.succeed("c", &[]);
    harness.finish(late, TrialStatus::Succeeded, &[]);
    harness.finish(early, TrialStatus::Succeeded, &[]);
    let acks: Vec<bool> = harness
        .acks
        .iter()
        .map(|(_, is_recorded)| *is_recorded)
        .collect();
    assert_eq!(acks, [true, true, true, true, true, false]);
}

#[test]
fn a_returned_trial_may_still_be_recorded_until_it_is_granted_again() {
    let mut harness = Harness::new(1);
    let run = harness.submit(&graph(&[task("a"), task("b")]), &[]);
    let first = harness.fence("a");
    harness.return_lease(first);
    // The trial now waits behind b, and the outcome on its way still carries the trial's latest
    // fence.
    harness.finish(first, TrialStatus::Succeeded, &[]);
    assert_eq!(harness.acks, [(first, true), (first, true)]);
    harness.succeed("b", &[]);
    assert_eq!(harness.ended.get(&run), Some(&RunStatus::Succeeded));
}

#[test]
fn leases_expire_only_after_lost_after() {
    let mut harness = Harness::new(1);
    let run = harness.submit(&graph(&[task("a")]), &[]);
    let fence = harness.fence("a");
    let session = Session(1);
    let lost = || Command::WorkerLost {
        worker: WORKER,
        started: vec![fence],
        unsent: vec![],
    };

    assert_eq!(
        harness.apply(vec![lost()]),
        [Reply::Dropped],
        "it is not suspended"
    );

    let other = Command::WorkerSuspended {
        worker: WORKER,
        session: Session(9),
    };
    assert_eq!(
        harness.apply(vec![other]),
        [Reply::Dropped],
        "another session is ignored"
    );

    harness.apply(vec![Command::WorkerSuspended {
        worker: WORKER,
        session,
    }]);
    assert_eq!(
        harness.apply(vec![lost()]),
        [Reply::Dropped],
        "lost_after has not elapsed"
    );
    assert_eq!(
        harness.state.next_deadline().map(|at| at.0),
        Some(LOST_AFTER.0)
    );

    harness.time = LOST_AFTER.0;
    assert_eq!(harness.apply(vec![lost()]), [Reply::Done]);
    harness.running.clear();
    let Some(WaitReason::Unschedulable { workers, .. }) =
        harness.wait_reasons(run, Some("a")).pop()
    else {
        panic!("it waits for a worker")
    };

    assert_eq!(workers, [("w7".into(), UnschedulableReason::Lost)]);
    harness.apply(vec![ready(WORKER, 1, 2)]);
    let regranted = harness.fence("a");
    assert!(regranted > fence);

    // The lost worker's outcome comes too late.
    harness.finish(fence, TrialStatus::Succeeded, &[]);
    assert_eq!(harness.acks, [(fence, false)]);
    harness.succeed("a", &[]);
    assert_eq!(
        attempts(&harness, run),
        [AttemptStatus::Lost, AttemptStatus::Succeeded]
    );
}

#[test]
fn a_trial_that_repeatedly_loses_its_worker_fails() {
    let mut harness = Harness::new(1);
    let run = harness.submit(&graph(&[task("a")]), &[]);
    for incarnation_number in 2..=u64::from(CRASH_LIMIT) + 1 {
        let mut hello = hello(WORKER, incarnation_number, 1);
        hello.local_session = None;
        harness.apply(vec![
            Command::Hello(hello),
            ready(WORKER, incarnation_number, incarnation_number),
        ]);
        harness.settle();
    }
    assert_eq!(harness.ended.get(&run), Some(&RunStatus::Failed));
}

#[test]
fn lost_attempts_are_recorded_but_not_counted() {
    let failed = AttemptStatus::Failed;
    let lost = AttemptStatus::Lost;
    let mut harness = Harness::new(1);
    let run = harness.submit(&graph(&[task("a").attempts(2)]), &[]);
    harness.restart_worker(1);
    harness.lose_trial("a");
    assert_eq!(
        attempts(&harness, run),
        [lost, lost, AttemptStatus::Running]
    );

    harness.fail("a");
    harness.lose_trial("a");
    harness.succeed("a", &[]);
    assert_eq!(
        attempts(&harness, run),
        [lost, lost, failed, lost, AttemptStatus::Succeeded]
    );
    assert_eq!(attempt_numbers(&harness, run), [1, 1, 1, 2, 2]);
}

/// The trial never started: no attempt is recorded, and no crash is counted.
#[test]
fn an_unstarted_lease_records_no_attempt() {
    let mut harness = Harness::new(1);
    let run = harness.submit(&graph(&[task("a")]), &[]);
    harness.running.clear();
    harness.restart_worker(1);
    harness.succeed("a", &[]);
    assert_eq!(attempts(&harness, run), [AttemptStatus::Succeeded]);
}

#[test]
fn only_charged_leases_of_a_lost_worker_count_as_attempts() {
    let mut harness = Harness::new(1);
    let steps: Vec<_> = (0..4).map(|number| task(&format!("t{number}"))).collect();
    let run = harness.submit(&graph(&steps), &[]);
    harness.succeed("t0", &[]);
    assert_eq!(
        harness.running_paths(),
        ["t1", "t2", "t3"],
        "two are prefetched"
    );

    let session = Session(1);
    harness.apply(vec![Command::WorkerSuspended {
        worker: WORKER,
        session,
    }]);
    harness.time = LOST_AFTER.0;
    harness.apply(vec![Command::WorkerLost {
        worker: WORKER,
        started: vec![],
        unsent: vec![],
    }]);
    let lost = AttemptStatus::Lost;
    let done = AttemptStatus::Succeeded;
    assert_eq!(attempts(&harness, run), [done, lost]);
}

#[test]
fn a_trial_that_repeatedly_kills_its_supervisor_fails() {
    let mut harness = Harness::new(1);
    let run = harness.submit(&graph(&[task("a")]), &[]);
    for _ in 0..CRASH_LIMIT {
        harness.lose_trial("a");
    }
    assert_eq!(harness.ended.get(&run), Some(&RunStatus::Failed));
    assert_eq!(
        attempts(&harness, run),
        [AttemptStatus::Lost; CRASH_LIMIT as usize]
    );
}

#[test]
fn lost_attempts_beyond_the_limit_replace_the_last_one() {
    let mut harness = Harness::new(1);
    let run = harness.submit(&graph(&[task("a")]), &[]);
    let mut granted = Vec::new();
    for _ in 0..LOST_ATTEMPTS_MAX + 3 {
        granted.push(harness.state.last_applied());
        harness.restart_worker(1);
    }

    harness.succeed("a", &[]);
    let reported = attempt_records(&harness, run);
    assert_eq!(reported.len(), LOST_ATTEMPTS_MAX as usize + 1);

    let last = &reported[LOST_ATTEMPTS_MAX as usize - 1];
    assert_eq!(reported[0].grant_index, granted[0]);
    assert_eq!(Some(&last.grant_index), granted.last());
}

#[test]
fn no_worker_is_lost_within_a_minute() {
    let mut harness = Harness::empty();
    let mut hello = hello(WORKER, 1, 1);
    hello.lost_after = Some(Span::from_secs(1));
    harness.apply(vec![Command::leader_up(), Command::Hello(hello)]);
    harness.submit(&graph(&[task("a")]), &[]);
    harness.apply(vec![Command::WorkerSuspended {
        worker: WORKER,
        session: Session(1),
    }]);
    let lost = || Command::WorkerLost {
        worker: WORKER,
        started: vec![],
        unsent: vec![],
    };

    harness.time = LOST_AFTER_MIN.0 - 1;
    assert_eq!(harness.apply(vec![lost()]), [Reply::Dropped]);
    harness.time = LOST_AFTER_MIN.0;
    assert_eq!(harness.apply(vec![lost()]), [Reply::Done]);
}

#[test]
fn a_new_leader_grants_only_to_workers_ready_under_it() {
    let mut harness = Harness::new(1);
    harness.apply(vec![Command::leader_up()]);
    let run = harness.submit(&graph(&[task("a")]), &[]);
    assert!(harness.running.is_empty());

    let Some(WaitReason::Unschedulable { workers, .. }) =
        harness.wait_reasons(run, Some("a")).pop()
    else {
        panic!("it waits for a worker")
    };

    assert!(matches!(
        workers[..],
        [(_, UnschedulableReason::Suspended { .. })]
    ));

    harness.apply(vec![ready(WORKER, 1, 5)]);
    assert_eq!(harness.running_paths(), ["a"]);
}

#[test]
fn short_trials_are_prefetched_and_recalled_for_an_idle_worker() {
    let mut harness = Harness::new(1);
    let steps: Vec<_> = (0..1_040)
        .map(|number| task(&format!("t{number}")))
        .collect();
    harness.submit(&graph(&steps), &[]);
    assert_eq!(harness.running.len(), 1, "their duration is still unknown");

    harness.succeed("t0", &[]);
    // The trials take 100 µs each, so 1,000 of them are 100 ms of work.
    assert_eq!(harness.running.len(), 1_001);

    let other = WorkerId(8);
    harness.apply(vec![Command::Hello(hello(other, 1, 2))]);
    let on_other = harness.state.leases_of(WorkerNo(1)).count();
    assert_eq!(on_other, 38, "the remaining trials, two of them running");

    let second = WorkerId(9);
    harness.apply(vec![Command::Hello(hello(second, 1, 2))]);
    let recalls: Vec<Fence> = harness
        .applied
        .effects
        .iter()
        .filter_map(|effect| match effect {
            Effect::Recall {
                worker: WorkerNo(0),
                fence,
            } => Some(*fence),
            _ => None,
        })
        .collect();
    assert_eq!(recalls.len(), 2, "as many as the idle one can run now");

    let latest = harness.state.leases_of(WorkerNo(0)).last();
    assert_eq!(recalls.first().copied(), latest);
    harness.return_lease(recalls[0]);
    assert_eq!(
        harness.state.leases_of(WorkerNo(2)).count(),
        1,
        "the idle one runs it"
    );
}

#[test]
fn the_run_with_fewest_leases_comes_first() {
    let mut harness = Harness::new(4);
    let wide: Vec<_> = (0..50)
        .map(|number| task(&format!("wide{number}")))
        .collect();
    harness.submit(&graph(&wide), &[]);
    assert_eq!(harness.running.len(), 4);

    let small = harness.submit(&graph(&[task("small")]), &[]);
    let reasons = harness.wait_reasons(small, Some("small"));
    let placement = Default::default();
    let workers = vec![("w7".into(), UnschedulableReason::Busy { free: 0 })];
    assert_eq!(
        reasons,
        [WaitReason::Unschedulable {
            cpu_millis: 1_000,
            placement,
            workers,
            omitted: 0
        }]
    );

    let fence = harness.fence("wide0");
    let mut slow = outcome(fence, TrialStatus::Succeeded, &[]);
    slow.duration = Span::from_secs(10);
    harness.apply(vec![Command::Outcomes {
        worker: WORKER,
        outcomes: vec![slow],
    }]);
    assert!(harness.running_paths().contains(&"small"));
}

#[test]
fn a_starving_large_trial_reserves_a_worker() {
    let mut harness = Harness::new(2);
    let mut steps: Vec<_> = (0..30).map(|number| task(&format!("t{number}"))).collect();
    steps.push(task("large").cpus(2_000));
    let run = harness.submit(&graph(&steps), &[]);
    let slow = |harness: &mut Harness| {
        let fence = *harness.running.keys().next().expect("something runs");
        harness.running.remove(&fence);
        let mut slow = outcome(fence, TrialStatus::Failed(ExitReason::Code(1)), &[]);
        slow.duration = Span::from_secs(10);
        harness.time += 10_000_000;
        harness.apply(vec![Command::Outcomes {
            worker: WORKER,
            outcomes: vec![slow],
        }]);
    };

    for _ in 0..6 {
        slow(&mut harness);
    }
    assert!(!harness.running_paths().contains(&"large"));

    slow(&mut harness);
    slow(&mut harness);
    assert_eq!(
        harness.running_paths(),
        ["large"],
        "{:?}",
        harness.wait_reasons(run, Some("large"))
    );

    let other = harness.wait_reasons(run, Some("t29"));
    assert!(matches!(other[0], WaitReason::Unschedulable { .. }));
}

#[test]
fn an_unreserved_worker_is_available_to_all_classes() {
    let mut harness = Harness::new(2);
    harness.apply(vec![Command::Hello(hello(WorkerId(8), 1, 2))]);
    let small: Vec<_> = (0..30).map(|number| task(&format!("t{number}"))).collect();
    harness.submit(&graph(&small), &[]);
    harness.submit(&graph(&[task("large").cpus(2_000)]), &[]);
    let slow = |harness: &Harness, worker: u32| -> Vec<_> {
        let fences = harness.state.leases_of(WorkerNo(worker));
        let slow = fences.map(|fence| Outcome {
            duration: Span::from_secs(10),
            ..outcome(fence, TrialStatus::Succeeded, &[])
        });
        slow.collect()
    };

    let end = |harness: &mut Harness, outcomes: Vec<Outcome>| {
        let lease = harness.state.lease(outcomes[0].fence).expect("it is live");
        let worker = harness.state.workers.get(lease.worker).id;
        harness.apply(vec![Command::Outcomes { worker, outcomes }]);
        harness.settle();
    };

    // Small trials are still granted; the large one waits for a minute and then reserves a worker.
    harness.time = 50_000_000;
    let one = slow(&harness, 1)[..1].to_vec();
    end(&mut harness, one);
    harness.time = 70_000_000;
    harness.apply(vec![Command::Continue]);
    let one = slow(&harness, 0)[..1].to_vec();
    end(&mut harness, one);
    assert_eq!(
        harness.state.leases_of(WorkerNo(0)).count(),
        1,
        "one cpu waits for the large one"
    );

    let both = slow(&harness, 1);
    end(&mut harness, both);
    assert_eq!(
        harness.state.leases_of(WorkerNo(1)).count(),
        1,
        "the large one runs elsewhere"
    );
    assert_eq!(
        harness.state.leases_of(WorkerNo(0)).count(),
        2,
        "and no cpu is idle"
    );
}

#[test]
fn nothing_is_recalled_for_a_reserved_worker() {
    let mut harness = Harness::new(1);
    harness.apply(vec![Command::Hello(hello(WorkerId(8), 1, 2))]);
    harness.submit(&graph(&[task("a"), task("b"), task("c")]), &[]);
    harness.submit(&graph(&[task("large").cpus(2_000)]), &[]);
    harness.time = 70_000_000;
    harness.apply(vec![Command::Continue]);
    let one = harness
        .state
        .leases_of(WorkerNo(1))
        .next()
        .expect("two of them run there");
    harness.finish(one, TrialStatus::Succeeded, &[]);
    harness.submit(&graph(&[task("short")]), &[]);
    assert_eq!(
        harness.state.leases_of(WorkerNo(0)).count(),
        2,
        "it is prefetched"
    );

    let recalls = |effect: &&Effect| matches!(effect, Effect::Recall { .. });
    let recall = harness.applied.effects.iter().find(recalls);
    assert_eq!(recall, None, "it would only be prefetched again");
}

#[test]
fn wait_reasons_name_dependencies_and_requirements() {
    let mut harness = Harness::new(1);
    let steps = [task("a"), task("b").needs(&["a"]), task("big").cpus(9_000)];
    let run = harness.submit(&graph(&steps), &[]);
    let status = dagmar_run_log::NodeStatus::Leased;
    let upstream = WaitReason::Upstream {
        step: "a".into(),
        status,
    };
    assert_eq!(harness.wait_reasons(run, Some("b")), [upstream]);

    let workers = vec![(
        "w7".into(),
        UnschedulableReason::InsufficientCpu { cpu_millis: 1_000 },
    )];
    let needs = WaitReason::Unschedulable {
        cpu_millis: 9_000,
        placement: Default::default(),
        workers,
        omitted: 0,
    };
    assert_eq!(
        harness.wait_reasons(run, Some("big")),
        std::slice::from_ref(&needs)
    );
    assert_eq!(
        harness.wait_reasons(run, Some("nope")),
        [WaitReason::NoSuchStep]
    );

    let run_reasons = harness.wait_reasons(run, None);
    assert!(run_reasons.contains(&WaitReason::Step {
        path: "big".into(),
        reason: Box::new(needs)
    }));
    assert_eq!(run_reasons.len(), 2);
}

#[test]
fn only_started_trials_are_reported_as_running() {
    let mut harness = Harness::new(2);
    let steps = [task("a"), task("b"), task("c"), task("d").needs(&["b"])];
    let run = harness.submit(&graph(&steps), &[]);
    let of_a = harness
        .running
        .iter()
        .find(|(_, start)| &*start.name.path == "a");
    let mut running = RunningTrials::default();
    running.insert(*of_a.expect("it is leased").0, Some(WallTime(7)));
    let view = harness.state.run(run).expect("the run is not archived");
    let summarize = |view: RunView<'_>| {
        let of_node = |entry| match entry {
            dagmar_run_log::RunLogEntry::Node(node) => (node.status, node.attempts.len()),
            _ => panic!("there is no map"),
        };
        let steps: Vec<_> = view
            .root_steps()
            .map(|step| (step.status, step.started_at))
            .collect();
        (
            view.node_records().map(of_node).collect::<Vec<_>>(),
            steps,
            view.counts(),
        )
    };

    let (nodes, steps, counts) = summarize(view);
    let leased = NodeStatus::Leased;
    let ready = NodeStatus::Ready;
    let waiting = NodeStatus::Waiting;
    assert_eq!(nodes, [(leased, 1), (leased, 1), (ready, 0), (waiting, 0)]);
    assert_eq!(
        (steps[0], counts.active, counts.waiting),
        ((leased, None), 3, 1)
    );

    let (nodes, steps, counts) = summarize(view.with_running(&running));
    assert_eq!(nodes, [(leased, 1), (ready, 0), (ready, 0), (waiting, 0)]);
    assert_eq!(steps[..2], [(leased, Some(WallTime(7))), (ready, None)]);
    assert_eq!((counts.active, counts.waiting), (1, 3));

    let reasons = crate::query::wait_reasons(&harness.state, &running, run, Some("b"));
    assert!(
        matches!(
            reasons[..],
            [WaitReason::Running {
                has_started: false,
                ..
            }]
        ),
        "{reasons:?}"
    );

    let status = waiting;
    let reasons = crate::query::wait_reasons(&harness.state, &running, run, Some("d"));
    assert_eq!(
        reasons,
        [WaitReason::Upstream {
            step: "b".into(),
            status
        }]
    );
}

#[test]
fn crashes_of_one_attempt_do_not_count_for_the_next() {
    let mut harness = Harness::new(1);
    let run = harness.submit(&graph(&[task("a").attempts(2)]), &[]);
    for _ in 1..CRASH_LIMIT {
        harness.lose_trial("a");
    }
    harness.fail("a");
    for _ in 1..CRASH_LIMIT {
        harness.lose_trial("a");
    }
    harness.succeed("a", &[]);
    assert_eq!(harness.ended.get(&run), Some(&RunStatus::Succeeded));
}

#[test]
fn repeated_hellos_do_not_reset_the_absence_of_a_worker() {
    let mut harness = Harness::new(1);
    harness.submit(&graph(&[task("a")]), &[]);
    harness.apply(vec![Command::WorkerSuspended {
        worker: WORKER,
        session: Session(1),
    }]);
    harness.time = LOST_AFTER.0 - 1;
    let mut repeated = hello(WORKER, 1, 2);
    repeated.local_session = None;
    harness.apply(vec![Command::Hello(repeated)]);
    harness.time = LOST_AFTER.0;
    let lost = Command::WorkerLost {
        worker: WORKER,
        started: vec![],
        unsent: vec![],
    };
    assert_eq!(harness.apply(vec![lost]), [Reply::Done]);
}

#[test]
fn only_the_first_upstream_steps_are_named_as_reasons() {
    let names = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l"];
    let mut steps = Vec::from(names.map(task));
    steps.push(task("last").needs(&names));
    let mut harness = Harness::new(1);
    let run = harness.submit(&graph(&steps), &[]);

    let running = RunningTrials::default();
    let reasons = crate::query::wait_reasons(&harness.state, &running, run, Some("last"));
    assert!(matches!(
        reasons[10..],
        [WaitReason::MoreUpstream { count: 2 }]
    ));
}
