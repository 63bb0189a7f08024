//! Discarding the results of a local run that were not synced before a power failure.

use dagmar_run_log::{NodeStatus, RunStatus};
use dagmar_state_types::reply::Reply;
use dagmar_types::graph::Wait;
use dagmar_types::ids::{LogIndex, RunId, RunNo};
use dagmar_types::time::Span;

use super::builder::{Step, approval, graph, map, task};
use super::harness::Harness;
use super::random::{self, Rng, records, seeds};
use crate::command::Command;

const RUN: RunNo = RunNo(1);

fn setup(steps: &[Step]) -> Harness {
    let mut harness = Harness::new(4);
    harness.submit(&graph(steps), &[("xs", "[1, 2]")]);
    harness
}

/// Loses the running trials and the results after `synced`, and resumes the run.
fn cut_power(harness: &mut Harness, synced: LogIndex) {
    harness.pause(RUN, Some("dagmar"));
    harness.restart_worker(4);
    let run = RunId::new("run-1");
    let replies = harness.apply(vec![Command::DiscardResults { run, synced }]);
    assert_eq!(replies, [Reply::Done]);

    let state = &harness.state;
    harness
        .running
        .retain(|fence, _| state.leases.live(*fence).is_some());
    if state.run(RUN).unwrap().status() == RunStatus::Running {
        harness.ended.clear();
    }
    harness.pause(RUN, None);
    harness.settle();
}

fn status_of(harness: &Harness, path: &str) -> NodeStatus {
    let records = records(harness, RUN);
    let record = records.iter().find(|record| &*record.path == path);
    record.unwrap().status
}

#[test]
fn later_steps_run_again_even_if_the_run_had_ended() {
    let mut harness = setup(&[map("m", "xs", &[task("s")]).next("z"), task("z")]);
    harness.succeed("m.0.s", &[("y", "1")]);
    let synced = harness.state.last_applied();
    harness.succeed("m.1.s", &[("y", "2")]);
    harness.succeed("z", &[]);

    for attempt in [2, 3] {
        cut_power(&mut harness, synced);
        assert_eq!(harness.running_paths(), ["m.1.s"]);
        let fence = harness.fence("m.1.s");
        assert_eq!(harness.running[&fence].name.attempt, attempt);

        harness.succeed("m.1.s", &[("y", "3")]);
        assert_eq!(harness.inputs["z"]["y"], "[1, 3]");
    }
}

#[test]
fn a_step_that_is_not_idempotent_never_runs_again() {
    let mut harness = setup(&[
        task("plain"),
        task("ended").non_idempotent(),
        task("running").non_idempotent(),
    ]);
    harness.succeed("plain", &[]);
    harness.succeed("ended", &[]);

    cut_power(&mut harness, LogIndex(0));
    assert_eq!(harness.running_paths(), ["plain"]);
    assert_eq!(status_of(&harness, "ended"), NodeStatus::Succeeded);
    assert_eq!(status_of(&harness, "running"), NodeStatus::Failed);
}

#[test]
fn a_cancelled_run_stays_cancelled_and_keeps_only_synced_results() {
    let mut harness = setup(&[task("a").next("b"), task("b").next("c"), task("c")]);
    harness.succeed("a", &[]);
    let synced = harness.state.last_applied();
    harness.succeed("b", &[]);
    harness.cancel(RUN);

    cut_power(&mut harness, synced);
    assert_eq!(harness.ended[&RUN], RunStatus::Cancelled);
    assert_eq!(status_of(&harness, "a"), NodeStatus::Succeeded);
    assert_eq!(status_of(&harness, "b"), NodeStatus::Cancelled);
}

#[test]
fn an_approval_that_has_failed_is_requested_again_only_by_a_retry() {
    let mut graph = graph(&[approval("gate"), task("other")]);
    if let Wait::Approval { timeout, .. } = &mut graph.waits[0] {
        *timeout = Some(Span(1));
    }
    let mut harness = Harness::new(4);
    harness.submit(&graph, &[]);
    harness.time += 1;
    harness.apply(vec![Command::Continue]);
    harness.succeed("other", &[]);

    cut_power(&mut harness, LogIndex(0));
    assert_eq!(status_of(&harness, "gate"), NodeStatus::Failed);
    assert_eq!(harness.retry(RUN, "gate"), Ok(()));
    assert_eq!(status_of(&harness, "gate"), NodeStatus::Waiting);
}

#[test]
fn random_runs_repeat_exactly_the_unsynced_steps_and_match_the_model() {
    for seed in 0..seeds() {
        let mut rng = Rng(seed << 32);
        let graph = graph(&random::random_steps(&mut rng, 0));
        let mut harness = Harness::new(4);
        harness.submit(&graph, &random::PARAMETERS);

        // The paths of the tasks whose results must survive, and of those that ended since.
        let mut durable: Vec<String> = Vec::new();
        let mut unsynced: Vec<String> = Vec::new();
        let mut synced = LogIndex(0);
        let mut cuts_left = 3;
        while !harness.ended.contains_key(&RUN) {
            let running = harness.running_paths();
            let path = running[rng.below(running.len() as u64) as usize].to_owned();
            assert!(!durable.contains(&path), "seed {seed}: {path} is repeated");
            succeed_as_in_model(&mut harness, seed, &path);
            unsynced.push(path);

            if rng.chance(30) {
                synced = harness.state.last_applied();
                durable.append(&mut unsynced);
            } else if cuts_left > 0 && rng.chance(20) {
                cuts_left -= 1;
                cut_power(&mut harness, synced);
                unsynced.clear();
            }
        }

        durable.append(&mut unsynced);
        for record in records(&harness, RUN) {
            let has_run = record.status == NodeStatus::Succeeded && !record.attempts.is_empty();
            let has_files = durable.contains(&record.path.to_string());
            assert_eq!(has_run, has_files, "seed {seed}: {}", record.path);
        }
        random::with_model_result(&graph, seed, true, |succeeds, outputs, model| {
            random::check_against_model(&harness, RUN, seed, succeeds, outputs, &model);
        });
    }
}

fn succeed_as_in_model(harness: &mut Harness, seed: u64, path: &str) {
    let (_failures, writes) = random::task_outcome(seed, path);
    let writes: Vec<(&str, &str)> = writes
        .iter()
        .map(|(name, value)| (name.as_str(), value.as_str()))
        .collect();
    harness.succeed(path, &writes);
}
