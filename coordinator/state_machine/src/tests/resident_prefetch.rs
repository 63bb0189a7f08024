//! A busy resident process gets one further lease, which occupies nothing.

use dagmar_scheduler::command::WorkerHello;
use dagmar_state_types::effect::Effect;
use dagmar_types::graph::{GPU_SHARE, GPUS, MEMORY};
use dagmar_types::ids::{Fence, RunNo, WorkerId, WorkerNo};
use dagmar_types::lease::TrialStatus;
use dagmar_types::time::Span;

use super::backpressure::with_one_gpu;
use super::builder::{Step, graph, map, task, with_residents};
use super::harness::{Harness, WORKER, hello, outcome};
use super::pools::set_rate;
use super::quotas::with_large_worker;
use crate::command::Command;

fn model() -> Step {
    task("f").resource(GPUS, 1)
}

fn submit_map(harness: &mut Harness, step: Step, items: u32) -> RunNo {
    let graph = with_residents(graph(&[map("m", "xs", &[step])]));
    harness.submit(
        &graph,
        &[("xs", &format!("{:?}", Vec::from_iter(0..items)))],
    )
}

fn recalled_leases(harness: &Harness) -> Vec<Fence> {
    let leases = harness.state.leases.iter();
    let recalled = leases.filter(|(_, lease)| lease.is_live && lease.is_recalled);
    recalled.map(|(fence, _)| fence).collect()
}

fn finish_after(harness: &mut Harness, path: &str, duration: Span) {
    let mut outcome = outcome(harness.fence(path), TrialStatus::Succeeded, &[]);
    outcome.duration = duration;
    harness.running.remove(&outcome.fence);
    harness.apply(vec![Command::Outcomes {
        worker: WORKER,
        outcomes: vec![outcome],
    }]);
}

#[test]
fn a_busy_process_has_one_further_lease_and_is_charged_once() {
    let mut harness = with_large_worker();
    let step = task("f").resource(MEMORY, 4 << 30).resource(GPU_SHARE, 600);
    submit_map(&mut harness, step, 9);
    assert_eq!(
        harness.running_paths(),
        ["m.0.f", "m.1.f", "m.2.f", "m.3.f"]
    );
    let worker = harness.state.workers.get(WorkerNo(0));
    assert_eq!(
        (worker.used_cpu_millis, worker.free_resource(GPUS)),
        (2_000, 6)
    );

    let place = |harness: &Harness, path| {
        let start = &harness.running[&harness.fence(path)];
        (start.process, start.shared_gpu)
    };
    let second_process = (Some(harness.fence("m.1.f")), Some(1));
    assert_eq!(place(&harness, "m.3.f"), second_process);
    harness.succeed("m.1.f", &[]);
    assert_eq!(place(&harness, "m.4.f"), second_process);
    assert_eq!(harness.running.len(), 4);
}

#[test]
fn pools_guarantees_and_other_constructor_arguments_exclude_it() {
    let steps = [
        model().pool("db"),
        model().non_idempotent(),
        model().with(&[("_init_model", "$x")]),
        task("not_resident").resource(GPUS, 1),
    ];
    for step in steps {
        let mut harness = with_one_gpu(4);
        set_rate(&mut harness, 5, "none");
        submit_map(&mut harness, step, 3);
        assert_eq!(harness.running.len(), 1);
    }
}

#[test]
fn short_trials_that_need_only_cpus_queue_on_the_worker_instead() {
    for (millis, leases) in [(500, 2), (10, 11)] {
        let mut harness = Harness::new(1);
        submit_map(&mut harness, task("f"), 50);
        for path in ["m.0.f", "m.1.f", "m.2.f"] {
            finish_after(&mut harness, path, Span::from_millis(millis));
        }
        assert_eq!(harness.running.len(), leases);
    }
}

#[test]
fn a_lease_is_recalled_when_another_process_has_no_work() {
    let mut harness = with_large_worker();
    submit_map(&mut harness, task("f").resource(GPUS, 4), 4);
    let stuck = harness.fence("m.2.f");
    harness.succeed("m.1.f", &[]);
    assert_eq!(recalled_leases(&harness), []);
    harness.succeed("m.3.f", &[]);
    assert_eq!(recalled_leases(&harness), [stuck]);

    harness.return_lease(stuck);
    let start = &harness.running[&harness.fence("m.2.f")];
    assert_eq!((start.process, start.name.attempt), (Some(start.fence), 1));
}

#[test]
fn a_prefetched_lease_counts_as_demand_and_moves_to_a_new_worker() {
    let mut harness = with_one_gpu(2);
    submit_map(&mut harness, model(), 2);
    assert_eq!(harness.running.len(), 2);
    assert_eq!(harness.state.demand()[0].steps, 1);

    harness.apply(vec![Command::Hello(WorkerHello {
        resources: vec![(GPUS.to_owned(), 1)],
        ..hello(WorkerId(8), 1, 2)
    })]);
    let recall = Effect::Recall {
        worker: WorkerNo(0),
        fence: harness.fence("m.1.f"),
    };
    assert!(harness.applied.effects.contains(&recall));
}

#[test]
fn a_lease_is_recalled_for_a_higher_priority_another_namespace_or_a_pause() {
    let events: [fn(&mut Harness); 3] = [
        |harness| {
            submit_map(harness, task("urgent").resource(GPUS, 1).priority(1), 1);
        },
        |harness| {
            harness.submit_to("other", &[task("a").resource(GPUS, 1)]);
        },
        |harness| harness.pause(RunNo(1), Some("anna")),
    ];
    for event in events {
        let mut harness = with_one_gpu(2);
        submit_map(&mut harness, model(), 9);
        let prefetched = harness.fence("m.1.f");
        event(&mut harness);
        assert_eq!(recalled_leases(&harness), [prefetched]);
        harness.return_lease(prefetched);
        assert_eq!(harness.running_paths(), ["m.0.f"]);
    }
}

#[test]
fn a_process_runs_empty_for_a_run_whose_turn_it_is() {
    for name in ["f", "other"] {
        let mut harness = with_one_gpu(2);
        submit_map(&mut harness, model(), 9);
        submit_map(&mut harness, task(name).resource(GPUS, 1), 1);
        harness.succeed("m.0.f", &[]);
        assert_eq!(harness.running_paths(), ["m.1.f"], "{name}");
    }
}

#[test]
fn a_prefetched_trial_is_not_blamed_for_a_crash() {
    let mut harness = with_one_gpu(2);
    submit_map(&mut harness, model(), 2);
    let rows = ["m.0.f", "m.1.f"].map(|path| {
        let lease = harness.state.leases.get(harness.fence(path));
        lease.unwrap().node
    });
    harness.kill_supervisor();
    let run = harness.state.runs.get(0);
    assert_eq!(rows.map(|row| run.nodes.get(row).crashes), [1, 0]);
}
