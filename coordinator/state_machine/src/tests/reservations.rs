//! Large steps among small ones, and steps that fit nowhere, on clusters of up to 1,000 workers.

use dagmar_scheduler::command::WorkerHello;
use dagmar_scheduler::query::{UnschedulableReason, WaitReason};
use dagmar_state_types::effect::{ApplyOutput, Effect};
use dagmar_types::collections::SortedSet;
use dagmar_types::ids::{Fence, LogIndex, RunNo, Term, WorkerId};
use dagmar_types::lease::TrialStatus;
use dagmar_types::limits::RESERVE_AFTER;
use dagmar_types::time::{LogTime, Span, WallTime};

use super::builder::{Step, graph, task};
use super::harness::{Harness, hello, outcome};
use super::quotas::{many, named};
use crate::command::{Command, CommandBatch, LogPosition};

const WORKER_CPUS: u32 = 4;
const WHOLE_WORKER: u32 = WORKER_CPUS * 1_000;
const LONGEST_SMALL_STEP: Span = Span::from_secs(20);

/// Workers on which small steps end after a random time, and steps for a whole worker never do.
/// It bypasses the checks that the harness makes after every entry, which scan everything.
struct BusyCluster {
    harness: Harness,
    ends: SortedSet<(LogTime, Fence)>,
    large_steps_started: usize,
}

impl BusyCluster {
    fn new(workers: u128) -> Self {
        let mut cluster = BusyCluster {
            harness: Harness::empty(),
            ends: SortedSet::new(),
            large_steps_started: 0,
        };
        cluster.apply(Command::leader_up());
        for id in 0..workers {
            cluster.apply(Command::Hello(hello(WorkerId(id), 1, WORKER_CPUS)));
        }
        cluster
    }

    fn apply(&mut self, command: Command) {
        let state = &mut self.harness.state;
        let at = LogTime(self.harness.time);
        let position = LogPosition {
            index: LogIndex(state.last_applied().0 + 1),
            term: Term(1),
        };
        let batch = CommandBatch {
            term: Term(1),
            at,
            wall: WallTime(0),
            commands: vec![command],
        };
        let mut out = ApplyOutput::default();
        state.apply(position, batch, &mut out);

        for effect in out.effects {
            let Effect::Start { fence, .. } = effect else {
                continue;
            };
            let class = state.leases.live(fence).unwrap().class;
            if state.placer.cpu_millis(class) == WHOLE_WORKER {
                self.large_steps_started += 1;
            } else {
                self.ends
                    .insert((at + Span(fence.hash() % LONGEST_SMALL_STEP.0), fence));
            }
        }
    }

    fn submit(&mut self, steps: &[Step]) -> RunNo {
        let name = format!("run-{}", self.harness.state.last_run);
        let submission = self.harness.submission(&name, &graph(steps), &[]);
        self.apply(Command::Submit(submission));
        while self.harness.state.has_agenda() {
            self.apply(Command::Continue);
        }
        self.harness.state.last_run
    }

    /// Reports each outcome in an entry of its own, and gives the scheduler no further entries.
    fn run_for(&mut self, span: Span) {
        let until = LogTime(self.harness.time) + span;
        while self.ends.first().is_some_and(|(end, _)| *end <= until) {
            let (end, fence) = self.ends.pop_first().unwrap();
            self.harness.time = end.0;
            let state = &self.harness.state;
            let worker = state.workers.id(state.leases.live(fence).unwrap().worker);
            let outcomes = vec![outcome(fence, TrialStatus::Succeeded, &[])];
            self.apply(Command::Outcomes { worker, outcomes });
        }
        self.harness.state.check().unwrap();
    }

    fn reserved_workers(&self) -> usize {
        let workers = self.harness.state.workers.values();
        workers
            .filter(|worker| !worker.reserved_for.is_empty())
            .count()
    }
}

fn urgent(step: Step) -> Step {
    step.cpus(WHOLE_WORKER).priority(10)
}

#[test]
fn fifty_urgent_steps_for_whole_workers_start_within_the_longest_small_step() {
    let mut cluster = BusyCluster::new(240);
    cluster.submit(&many(2_880, |step| step));
    cluster.submit(&many(50, urgent));
    cluster.run_for(LONGEST_SMALL_STEP);
    assert_eq!(cluster.large_steps_started, 50);
    assert_eq!(cluster.harness.state.workers.leases, 50 + 190 * 4);
}

#[test]
fn urgent_steps_of_different_classes_do_not_wait_for_each_other() {
    let mut cluster = BusyCluster::new(40);
    cluster.submit(&many(1_000, |step| step));
    cluster.submit(&many(10, |step| urgent(task(&step.name).mutex(&step.name))));
    cluster.run_for(LONGEST_SMALL_STEP);
    assert_eq!(cluster.large_steps_started, 10);
}

#[test]
fn steps_that_fit_nowhere_leave_no_worker_idle() {
    let mut cluster = BusyCluster::new(100);
    let impossible = |step: Step| task(&step.name).requires("host", &step.name).priority(9);
    let run = cluster.submit(&many(1_000, impossible));
    cluster.submit(&many(500, |step| step));
    cluster.run_for(Span::from_secs(2));
    assert_eq!(cluster.harness.state.workers.leases, 400);
    assert!(!cluster.harness.state.has_agenda());

    let reasons = cluster.harness.wait_reasons(run, Some("s0"));
    assert!(matches!(
        reasons[0],
        WaitReason::Unschedulable { omitted: 90, .. }
    ));
}

#[test]
fn a_quarter_of_the_workers_is_reserved_at_most_but_always_one() {
    for (workers, reserved) in [(3, 1), (40, 10)] {
        let mut cluster = BusyCluster::new(workers);
        cluster.submit(&many(400, |step| step));
        cluster.submit(&many(100, urgent));
        cluster.run_for(Span::from_secs(6));
        assert_eq!(cluster.reserved_workers(), reserved);
    }
}

#[test]
fn namespaces_share_a_quarter_of_the_cluster_but_each_may_reserve_one_worker() {
    // All 16 workers are partly busy, so each team's small step overtakes its large ones.
    let mut harness = Harness::empty();
    harness.apply(vec![Command::leader_up()]);
    for id in 0..16 {
        harness.apply(vec![Command::Hello(hello(WorkerId(id), 1, 2))]);
    }
    harness.submit_to("other", &many(16, |step| step.cpus(1_100)));

    let mut steps = many(6, |step| step.cpus(2_000).priority(1));
    steps.push(task("small").non_idempotent().cpus(100));
    let teams = ["a", "b", "c", "d", "e"];
    let expected = [
        [4, 0, 0, 0, 0],
        [2, 2, 0, 0, 0],
        [1, 2, 1, 0, 0],
        [1, 1, 1, 1, 0],
        [1, 1, 1, 1, 1],
    ];
    for (team, expected) in teams.into_iter().zip(expected) {
        harness.submit_to(team, &steps);
        let reservations = &harness.state.placer.reservations;
        let held = teams.map(|team| reservations[&named(team)].workers.len());
        assert_eq!(held, expected);
    }
}

#[test]
fn steps_of_equal_priority_all_reserve_once_they_are_overdue() {
    let mut cluster = BusyCluster::new(40);
    cluster.submit(&many(2_500, |step| step));
    cluster.submit(&many(8, |step| step.cpus(WHOLE_WORKER)));
    cluster.run_for(Span(RESERVE_AFTER.0 - 1));
    assert_eq!(cluster.reserved_workers(), 0);
    cluster.run_for(Span(2 * LONGEST_SMALL_STEP.0));
    assert_eq!(cluster.large_steps_started, 8);
}

#[test]
fn a_low_priority_gets_one_worker_at_a_time() {
    let mut cluster = BusyCluster::new(40);
    cluster.submit(&many(2_500, |step| step));
    cluster.submit(&many(8, |step| step.cpus(WHOLE_WORKER).priority(-1)));
    cluster.run_for(Span(RESERVE_AFTER.0 + 2 * LONGEST_SMALL_STEP.0));
    assert_eq!(cluster.large_steps_started, 1);
}

#[test]
fn a_reservation_keeps_only_the_room_that_its_step_needs() {
    let mut harness = super::quotas::with_large_worker();
    let training = |name| task(name).resource("gpus", 8).priority(1);
    let trainings = harness.submit(&graph(&["first", "second"].map(training)), &[]);
    let run = harness.submit(&graph(&many(7, |step| step)), &[]);
    assert_eq!(harness.running.len(), 7, "one of 8 CPUs is kept");
    let WaitReason::Unschedulable { workers, .. } = &harness.wait_reasons(run, Some("s6"))[0]
    else {
        panic!("the step waits for a worker")
    };
    assert_eq!(workers[0].1, UnschedulableReason::Reserved);

    harness.cancel(trainings);
    assert!(harness.running_paths().contains(&"s6"));
}

#[test]
fn runs_with_many_classes_share_the_workers_about_evenly() {
    let mut cluster = BusyCluster::new(25);
    let mut steps = many(600, |step| step);
    for (step, cpu_millis) in steps.iter_mut().zip((901..=1_000).cycle()) {
        *step = task(&step.name).non_idempotent().cpus(cpu_millis);
    }
    cluster.submit(&steps);
    cluster.submit(&steps);
    cluster.run_for(LONGEST_SMALL_STEP);
    for (_, run) in cluster.harness.state.runs.unarchived() {
        assert!((42..=58).contains(&run.leases), "{} of 100", run.leases);
    }
}

#[test]
fn a_step_behind_an_endless_one_does_not_keep_the_only_reservation() {
    let mut cluster = BusyCluster::new(3);
    cluster.apply(Command::Hello(WorkerHello {
        resources: vec![("gpus".to_owned(), 1)],
        ..hello(WorkerId(9), 1, WORKER_CPUS)
    }));
    cluster.submit(&many(3, |step| urgent(step).resource("gpus", 1)));
    cluster.submit(&many(600, |step| step));
    cluster.run_for(Span(3 * RESERVE_AFTER.0));
    assert_eq!(cluster.reserved_workers(), 1);

    cluster.submit(&[task("large").cpus(WHOLE_WORKER).priority(1)]);
    cluster.run_for(LONGEST_SMALL_STEP);
    assert_eq!(cluster.large_steps_started, 2);
}
