//! Tasks with `concurrency`: their resources are charged once for each process.

use dagmar_scheduler::namespaces::NamespaceSetting::CpuMillis;
use dagmar_types::graph::{Function, GPU_SHARE, TaskCommand};
use dagmar_types::ids::{RunNo, WorkerNo};
use dagmar_types::lease::TrialStatus;
use dagmar_types::limits::RESERVE_AFTER;
use dagmar_types::time::Span;

use super::builder::{Step, graph, map, task, with_residents};
use super::exclusive::advance;
use super::harness::Harness;
use super::pools::set_rate;
use super::quotas::with_large_worker;
use super::random::{Rng, seeds};
use super::reacquire::{lose_worker, reconnect};

/// Submits the map `each` over a step, which shares processes if it is named `f`.
fn submit_map(harness: &mut Harness, step: Step, concurrency: u32, items: usize) -> RunNo {
    submit_items(harness, step, concurrency, &vec![0; items])
}

fn submit_items(harness: &mut Harness, step: Step, concurrency: u32, items: &[u32]) -> RunNo {
    let mut graph = with_residents(graph(&[map("each", "xs", &[step])]));
    if let Function::Process(TaskCommand::Python(function)) = &mut graph.tasks[0].function {
        function.concurrency = Some(concurrency);
    }
    harness.submit(&graph, &[("xs", &format!("{items:?}"))])
}

/// The number of leases in each process of the worker.
fn process_sizes(harness: &Harness) -> Vec<u32> {
    let processes = harness.state.workers.get(WorkerNo(0)).processes.values();
    processes.map(|process| process.leases).collect()
}

fn finish_oldest(harness: &mut Harness) {
    let oldest = *harness.running.keys().next().unwrap();
    harness.finish(oldest, TrialStatus::Succeeded, &[]);
}

fn leases_of(harness: &Harness, run: RunNo) -> usize {
    harness
        .running
        .values()
        .filter(|start| start.name.run == run)
        .count()
}

#[test]
fn a_process_is_filled_before_the_next_starts_and_is_charged_once() {
    let mut harness = with_large_worker();
    submit_map(&mut harness, task("f").resource("gpus", 2), 4, 6);
    assert_eq!(process_sizes(&harness), [4, 2]);

    let free_gpus =
        |harness: &Harness| harness.state.workers.get(WorkerNo(0)).free_resource("gpus");
    for _ in 0..4 {
        assert_eq!(free_gpus(&harness), 4);
        finish_oldest(&mut harness);
    }
    assert_eq!(free_gpus(&harness), 6);
}

#[test]
fn trials_that_load_different_things_are_charged_a_process_each() {
    let sizes = |arguments: &[(&str, &str)]| {
        let mut harness = Harness::new(2);
        submit_items(
            &mut harness,
            task("f").with(arguments),
            20,
            &[1, 2, 3].repeat(4),
        );
        let sizes = process_sizes(&harness);
        while !harness.running.is_empty() {
            finish_oldest(&mut harness);
        }
        assert_eq!(harness.ended.len(), 1);
        sizes
    };

    assert_eq!(sizes(&[("_init_model", "7"), ("prompt", "$x")]), [12]);
    // The third model waits for a CPU, but does not hold up the other two.
    assert_eq!(sizes(&[("_init_model", "$x")]), [4, 4]);
    assert_eq!(sizes(&[("_function", "$x")]), [4, 4]);
    let expression = r#"{"dagmar_expression": ["_a"]}"#;
    assert_eq!(sizes(&[("_a", "$x"), ("_init_model", expression)]), [4, 4]);
}

#[test]
fn a_trial_that_others_pass_gets_its_process_in_time() {
    let mut harness = Harness::new(1);
    let mut models = [1; 50];
    models[1] = 2;
    submit_items(
        &mut harness,
        task("f").with(&[("_init_model", "$x")]),
        3,
        &models,
    );
    finish_oldest(&mut harness);
    assert_eq!(process_sizes(&harness), [3]);

    advance(&mut harness, RESERVE_AFTER);
    let has_started = (0..5).any(|_| {
        finish_oldest(&mut harness);
        harness
            .running
            .values()
            .any(|start| &*start.name.path == "each.1.f")
    });
    assert!(has_started);
}

#[test]
fn a_quota_counts_processes_and_a_map_opens_enough_items_for_them() {
    let mut harness = Harness::new(2);
    harness.change_ruleset(|ruleset| ruleset.map_frames_open = 4);
    harness.configure("default", &[CpuMillis(Some(1_000))]);
    submit_map(&mut harness, task("f"), 20, 50);
    assert_eq!(process_sizes(&harness), [20]);
    finish_oldest(&mut harness);
    assert_eq!(process_sizes(&harness), [20]);
}

#[test]
fn runs_share_the_slots_of_a_pool() {
    let mut harness = Harness::new(2);
    set_rate(&mut harness, 6, "none");
    submit_map(&mut harness, task("f").pool("db"), 10, 30);
    submit_map(&mut harness, task("f").pool("db"), 10, 30);
    assert_eq!(process_sizes(&harness), [6]);
    for _ in 0..4 {
        finish_oldest(&mut harness);
    }
    assert_eq!(process_sizes(&harness), [3, 3]);
}

#[test]
fn a_process_that_is_always_refilled_does_not_starve_other_runs() {
    for name in ["f", "other"] {
        let mut harness = Harness::new(2);
        submit_map(&mut harness, task("f"), 3, 50);
        let second = submit_map(&mut harness, task(name), 3, 1);
        finish_oldest(&mut harness);
        advance(&mut harness, RESERVE_AFTER);
        for _ in 0..5 {
            finish_oldest(&mut harness);
        }
        assert_eq!(leases_of(&harness, second), 1, "{name}");
    }
}

#[test]
fn a_worker_that_returns_gets_the_leases_of_its_process_back() {
    let mut harness = Harness::new(1);
    submit_map(&mut harness, task("f"), 3, 3);
    lose_worker(&mut harness, 1);
    assert_eq!(process_sizes(&harness), [0; 0]);
    assert_eq!(reconnect(&mut harness, 1, &[1, 2, 3]), []);
    assert_eq!(process_sizes(&harness), [3]);
}

/// The harness recounts all resources after each entry.
#[test]
fn random_maps_end_and_leave_nothing_charged() {
    for seed in 0..seeds().div_ceil(4) {
        let mut rng = Rng(seed << 32);
        let mut harness = with_large_worker();
        set_rate(&mut harness, 5, "none");
        for _ in 0..4 {
            let step = match rng.below(5) {
                0 => task("prefetched"),
                1 => task("f").resource(GPU_SHARE, 400),
                2 => task("f").pool("db"),
                3 => task("f").priority(1),
                _ => task("f"),
            };
            let step = step.cpus(1_000 * (2 + rng.below(4) as u32));
            submit_map(&mut harness, step, 2 + rng.below(3) as u32, 12);
        }

        while !harness.running.is_empty() {
            let position = rng.below(harness.running.len() as u64) as usize;
            let fence = *harness.running.keys().nth(position).unwrap();
            harness.time += rng.below(Span::from_secs(20).0);
            harness.finish(fence, TrialStatus::Succeeded, &[]);
        }
        assert_eq!(harness.ended.len(), 4, "seed {seed}");
        assert_eq!(harness.state.workers.get(WorkerNo(0)).used_cpu_millis, 0);
    }
}
