//! Steps with `nodes`: their placement, their barriers, and how their ranks end.

use dagmar_run_log::{AttemptRecord, AttemptStatus, RunLogEntry};
use dagmar_scheduler::command::WorkerHello;
use dagmar_scheduler::namespaces::NamespaceSetting;
use dagmar_state_types::effect::Effect;
use dagmar_types::ids::{Digest, Fence, RunNo, WorkerId};
use dagmar_types::lease::{Barrier, BarrierNotice, ExitReason, TrialStatus};
use dagmar_types::limits::RESERVE_AFTER;

use super::builder::{Step, graph, task};
use super::harness::{Harness, hello, outcome};
use super::quotas::many;
use crate::command::Command;

const FAILED: TrialStatus = TrialStatus::Failed(ExitReason::Code(1));

/// Workers of one CPU each.
fn cluster(workers: u128) -> Harness {
    let mut harness = Harness::empty();
    harness.apply(vec![Command::leader_up()]);
    for id in 0..workers {
        harness.apply(vec![Command::Hello(hello(WorkerId(id), 1, 1))]);
    }
    harness
}

fn train() -> Step {
    task("train").nodes(2)
}

impl Harness {
    fn ranks(&self) -> Vec<Fence> {
        let ranks = self.running.values().filter(|start| start.rank.is_some());
        ranks.map(|start| start.fence).collect()
    }

    fn worker_of_rank(&self, fence: Fence) -> WorkerId {
        self.state
            .workers
            .id(self.state.leases.get(fence).unwrap().worker)
    }

    /// Returns the ranks that may pass as a result.
    fn reach(&mut self, fence: Fence, barrier: Barrier) -> Vec<Fence> {
        self.reach_with(fence, barrier, None)
    }

    fn reach_with(
        &mut self,
        fence: Fence,
        barrier: Barrier,
        checkpoint: Option<&str>,
    ) -> Vec<Fence> {
        let worker = self.worker_of_rank(fence);
        let notice = BarrierNotice {
            fence,
            barrier,
            address: None,
            checkpoint: checkpoint.map(|text| Digest::of(text.as_bytes())),
        };
        self.apply(vec![Command::AtBarrier { worker, notice }]);
        let passes = self
            .applied
            .effects
            .iter()
            .filter_map(|effect| match effect {
                Effect::PassBarrier { notice, .. } => Some(notice.fence),
                _ => None,
            });
        passes.collect()
    }

    fn start_ranks(&mut self) -> [Fence; 2] {
        let ranks: [Fence; 2] = self.ranks().try_into().unwrap();
        assert_eq!(self.reach(ranks[0], Barrier::Start), []);
        assert_eq!(self.reach(ranks[1], Barrier::Start), ranks);
        ranks
    }

    fn lose_rank(&mut self, fence: Fence) {
        let worker = self.worker_of_rank(fence);
        self.running.remove(&fence);
        self.apply(vec![Command::RemoveWorker { worker }]);
        self.settle();
    }

    fn end_oldest_step(&mut self) {
        let fence = *self.running.keys().next().unwrap();
        self.finish(fence, TrialStatus::Succeeded, &[]);
    }

    fn attempts_of_first_step(&self, run: RunNo) -> Vec<AttemptRecord> {
        match self.state.run(run).unwrap().node_records().next() {
            Some(RunLogEntry::Node(node)) => node.attempts,
            other => panic!("{other:?} is no step"),
        }
    }
}

#[test]
fn ten_jobs_of_two_nodes_finish_on_three_workers() {
    let mut harness = cluster(3);
    let runs: Vec<RunNo> = (0..10)
        .map(|_| harness.submit(&graph(&[train()]), &[]))
        .collect();
    for run in runs {
        for fence in harness.start_ranks() {
            harness.finish(fence, TrialStatus::Succeeded, &[]);
        }
        assert_eq!(harness.run_result(run), "run ✓");
    }
}

#[test]
fn rank_0_gives_the_result_when_all_have_succeeded() {
    let mut harness = cluster(2);
    harness.submit(&graph(&[train().next("after"), task("after")]), &[]);
    let [first, second] = harness.start_ranks();
    assert_eq!(
        harness.reach(second, Barrier::Start),
        [second],
        "a repeated notice"
    );
    assert_eq!(harness.reach(first, Barrier::End), []);

    harness.finish(second, TrialStatus::Succeeded, &[("x", "1")]);
    assert_eq!(harness.reach(first, Barrier::End), [first]);
    harness.finish(first, TrialStatus::Succeeded, &[("x", "0")]);
    assert_eq!(harness.input("after", "x").as_deref(), Some("0"));
}

#[test]
fn a_failure_stops_all_ranks_and_costs_one_attempt() {
    let mut harness = cluster(3);
    let run = harness.submit(&graph(&[train().attempts(2).mutex("m")]), &[]);
    let [first, second] = harness.start_ranks();
    harness.finish(second, FAILED, &[]);
    assert_eq!(harness.cancels, [first]);
    assert_eq!(
        harness.ranks(),
        [first],
        "the retry waits for the old process"
    );
    harness.finish(first, TrialStatus::Cancelled, &[]);

    let [first, second] = harness.start_ranks();
    assert_eq!(harness.worker_of_rank(second), WorkerId(2));
    harness.finish(first, TrialStatus::Succeeded, &[]);
    harness.finish(second, FAILED, &[]);
    assert_eq!(harness.run_result(run), "run ✗");
    let last = &harness.attempts_of_first_step(run)[1];
    assert_eq!(last.ranks[0].status, AttemptStatus::Succeeded);
    assert!(last.last_lines.starts_with("rank 1 on w2"));
}

#[test]
fn a_loss_costs_no_attempt_although_the_peers_fail_first() {
    let mut harness = cluster(3);
    let run = harness.submit(&graph(&[train()]), &[]);
    let [first, second] = harness.start_ranks();
    harness.finish(first, FAILED, &[]);
    harness.lose_rank(second);

    let [first, _] = harness.start_ranks();
    assert_eq!(harness.running[&first].name.attempt, 1);
    assert_eq!(
        harness.attempts_of_first_step(run)[0].status,
        AttemptStatus::Lost
    );
}

#[test]
fn the_late_outcome_of_a_lost_rank_is_refused() {
    let mut harness = cluster(2);
    harness.submit(&graph(&[train()]), &[]);
    let [first, second] = harness.start_ranks();
    let worker = harness.worker_of_rank(first);
    let late = Command::Outcomes {
        worker,
        outcomes: vec![outcome(first, TrialStatus::Succeeded, &[])],
    };
    // A cancellation that nobody has asked for is an eviction.
    harness.finish(first, TrialStatus::Cancelled, &[]);
    harness.apply(vec![late.clone()]);
    assert_eq!(harness.acks.last(), Some(&(first, false)));

    harness.apply(vec![Command::Drain {
        worker,
        enabled: true,
    }]);
    harness.finish(second, TrialStatus::Cancelled, &[]);
    harness.apply(vec![late]);
    assert_eq!(harness.acks.last(), Some(&(first, false)));
}

#[test]
fn a_step_that_is_not_idempotent_is_repeated_only_before_its_barrier() {
    let mut harness = cluster(4);
    let run = harness.submit(&graph(&[train().non_idempotent()]), &[]);
    let ranks = harness.ranks();
    harness.lose_rank(ranks[1]);
    harness.finish(ranks[0], TrialStatus::Cancelled, &[]);

    let [first, second] = harness.start_ranks();
    harness.lose_rank(second);
    harness.finish(first, TrialStatus::Cancelled, &[]);
    assert_eq!(
        harness.attempts_of_first_step(run)[0].status,
        AttemptStatus::Unknown
    );
    assert_eq!(harness.run_result(run), "run ✗");
}

#[test]
fn a_cancelled_run_stops_every_rank() {
    let mut harness = cluster(2);
    let run = harness.submit(&graph(&[train()]), &[]);
    let ranks = harness.start_ranks();
    harness.cancel(run);
    assert_eq!(harness.cancels, ranks);
    harness.finish(ranks[0], FAILED, &[]);
    harness.finish(ranks[1], TrialStatus::Cancelled, &[]);
    assert_eq!(
        harness.attempts_of_first_step(run)[0].status,
        AttemptStatus::Cancelled
    );
}

#[test]
fn small_steps_of_any_namespace_do_not_starve_a_gang() {
    for namespace in ["default", "other"] {
        let mut harness = cluster(3);
        harness.submit_to(namespace, &many(50, |step| step.priority(5)));
        harness.submit(&graph(&[train()]), &[]);
        harness.end_oldest_step();
        assert_eq!(harness.running.len(), 3);

        harness.time += RESERVE_AFTER.0;
        harness.end_oldest_step();
        harness.end_oldest_step();
        assert_eq!(harness.ranks().len(), 2, "{namespace}");
    }
}

#[test]
fn an_urgent_gang_reserves_at_once_and_yields_if_that_takes_too_long() {
    let mut harness = cluster(2);
    harness.submit(&graph(&many(50, |step| step)), &[]);
    harness.submit(&graph(&[train().priority(1)]), &[]);
    harness.end_oldest_step();
    assert_eq!(harness.running.len(), 1);

    for minutes in [1, 5] {
        harness.time += minutes * RESERVE_AFTER.0;
        harness.apply(vec![Command::Continue]);
    }
    assert_eq!(harness.running.len(), 2);
}

#[test]
fn a_gang_that_can_never_start_holds_nothing_back() {
    for (workers, quota) in [(1, 8_000), (3, 1_000)] {
        let mut harness = cluster(workers);
        harness.configure("default", &[NamespaceSetting::CpuMillis(Some(quota))]);
        harness.submit(&graph(&[train().priority(1)]), &[]);
        harness.time += 2 * RESERVE_AFTER.0;
        harness.apply(vec![Command::Continue]);
        harness.submit(&graph(&[task("small")]), &[]);
        assert_eq!(harness.running_paths(), ["small"]);
    }
}

#[test]
fn the_ranks_of_a_local_run_share_a_small_machine() {
    let mut harness = cluster(0);
    harness.apply(vec![Command::Hello(WorkerHello {
        enforces_pools: true,
        ..hello(WorkerId(0), 1, 1)
    })]);
    harness.submit(&graph(&[train(), task("other").nodes(2)]), &[]);
    assert_eq!(harness.running_paths(), ["train", "train"]);
    let [first, _] = harness.start_ranks();
    assert_eq!(harness.running[&first].task.resources.cpu_millis, 500);
}

#[test]
fn ranks_with_different_checkpoints_are_prepared_again() {
    for older in [None, Some("epoch 1")] {
        let mut harness = cluster(2);
        let run = harness.submit(&graph(&[train()]), &[]);
        let ranks = harness.ranks();
        harness.reach_with(ranks[0], Barrier::Start, older);
        assert_eq!(
            harness.reach_with(ranks[1], Barrier::Start, Some("epoch 2")),
            []
        );
        assert_eq!(harness.cancels, ranks);
        for fence in ranks {
            harness.finish(fence, TrialStatus::Cancelled, &[]);
        }

        let ranks = harness.ranks();
        harness.reach_with(ranks[0], Barrier::Start, Some("epoch 2"));
        assert_eq!(
            harness.reach_with(ranks[1], Barrier::Start, Some("epoch 2")),
            ranks
        );
        for fence in ranks {
            harness.finish(fence, TrialStatus::Succeeded, &[]);
        }
        assert_eq!(harness.run_result(run), "run ✓");
        assert_eq!(harness.attempts_of_first_step(run).len(), 1);
    }
}

#[test]
fn a_gang_that_its_own_namespace_blocks_keeps_no_worker_from_another() {
    let mut harness = cluster(2);
    harness.submit(&graph(&[task("tiny").cpus(10)]), &[]);
    harness.submit(&graph(&[train()]), &[]);
    harness.time += RESERVE_AFTER.0;
    harness.apply(vec![Command::Continue]);

    harness.submit(&graph(&[task("own")]), &[]);
    harness.submit_to("other", &[task("foreign")]);
    assert_eq!(harness.running_paths(), ["tiny", "foreign"]);
}

#[test]
fn a_gang_reserves_workers_although_another_namespace_has_an_older_one() {
    let mut harness = cluster(2);
    harness.submit_to("other", &[task("tiny").cpus(10)]);
    harness.submit_to("other", &[task("blocked").nodes(2)]);
    harness.time += RESERVE_AFTER.0;
    harness.submit(&graph(&many(9, |step| step.cpus(500))), &[]);
    harness.submit(&graph(&[train().cpus(900).priority(1)]), &[]);

    for step in ["s0", "s1", "s2"] {
        harness.succeed(step, &[]);
    }
    assert_eq!(harness.ranks().len(), 2);
}
