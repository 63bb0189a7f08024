//! Tests of placement: resources besides CPUs, labels, and priorities.

use dagmar_scheduler::command::WorkerHello;
use dagmar_scheduler::query::{
    UnavailableWorkers, UnschedulableReason, WaitReason, unschedulable_steps,
};
use dagmar_types::graph::{GPU_SHARE, LIFETIME, Placement};
use dagmar_types::ids::WorkerId;
use dagmar_types::time::Span;

use super::builder::{graph, task};
use super::harness::{Harness, hello};
use crate::command::Command;

/// The harness's own worker w7, and w8 with two CPUs, two GPUs and a label.
fn with_gpus() -> Harness {
    let mut harness = Harness::new(4);
    harness.apply(vec![Command::Hello(gpu_worker(1, 2))]);
    harness
}

fn gpu_worker(incarnation_number: u64, gpus: u64) -> WorkerHello {
    WorkerHello {
        resources: vec![("gpus".to_owned(), gpus)],
        labels: vec![("zone".to_owned(), "a".to_owned())],
        ..hello(WorkerId(8), incarnation_number, 2)
    }
}

#[track_caller]
fn assert_runs_on(harness: &Harness, path: &str, worker: &str) {
    let lease = harness
        .state
        .lease(harness.fence(path))
        .expect("it is leased");
    assert_eq!(
        &**harness
            .state
            .worker(lease.worker)
            .expect("the worker exists")
            .name,
        worker,
        "{path}"
    );
}

#[test]
fn steps_run_where_their_resources_and_labels_are() {
    let mut harness = with_gpus();
    let gpu_task = |name| task(name).cpus(500).resource("gpus", 1);
    let steps = [
        gpu_task("a"),
        gpu_task("b"),
        gpu_task("c"),
        task("d").requires("zone", "a"),
        task("e"),
    ];
    let run = harness.submit(&graph(&steps), &[]);
    let mut paths = harness.running_paths();
    paths.sort_unstable();
    assert_eq!(paths, ["a", "b", "d", "e"], "both GPUs are in use");

    for path in ["a", "b", "d"].iter() {
        assert_runs_on(&harness, path, "w8");
    }
    let none = UnschedulableReason::InsufficientResource {
        name: "gpus".to_owned(),
        amount: 0,
    };
    let in_use = UnschedulableReason::ResourceInUse {
        name: "gpus".to_owned(),
        free: 0,
    };
    let amounts = vec![("gpus".to_owned(), 1)];
    let expected = WaitReason::Unschedulable {
        cpu_millis: 500,
        placement: Placement {
            amounts,
            ..Placement::default()
        },
        workers: vec![("w7".into(), none), ("w8".into(), in_use)],
        omitted: 0,
    };
    assert_eq!(harness.wait_reasons(run, Some("c"))[0], expected);

    harness.succeed("a", &[]);
    assert_runs_on(&harness, "c", "w8");
}

#[test]
fn a_step_is_unschedulable_until_a_matching_worker_joins() {
    let mut harness = with_gpus();
    let steps = [
        task("a"),
        task("b").resource("gpus", 3),
        task("c").requires("zone", "b"),
    ];
    let run = harness.submit(&graph(&steps), &[]);
    let unschedulable = |harness: &Harness| {
        let all = unschedulable_steps(&harness.state, run).into_iter();
        all.map(|(step, _)| step.to_string()).collect::<Vec<_>>()
    };
    assert_eq!(unschedulable(&harness), ["b", "c"]);

    harness.apply(vec![Command::Hello(gpu_worker(2, 3))]);
    harness.settle();
    assert_eq!(unschedulable(&harness), ["c"]);
    assert_runs_on(&harness, "b", "w8");
}

#[test]
fn a_worker_gets_only_steps_that_fit_its_remaining_lifetime() {
    let mut harness = Harness::empty();
    let with_lifetime = |seconds: u64| {
        let resources = vec![(LIFETIME.to_owned(), seconds * 1_000_000)];
        WorkerHello {
            resources,
            ..hello(WorkerId(7), 1, 9)
        }
    };

    harness.apply(vec![
        Command::leader_up(),
        Command::Hello(with_lifetime(100)),
    ]);
    let limited = |seconds: &[u64]| {
        let steps: Vec<_> = seconds
            .iter()
            .map(|limit| task(&format!("{limit}s")))
            .collect();
        let mut graph = graph(&steps);
        for (task, seconds) in graph.tasks.iter_mut().zip(seconds) {
            task.time_limit = (*seconds > 0).then(|| Span::from_secs(*seconds));
        }
        graph
    };

    let run = harness.submit(&limited(&[0, 50, 100, 101]), &[]);
    let mut paths = harness.running_paths();
    paths.sort_unstable();
    assert_eq!(
        paths,
        ["0s", "100s", "50s"],
        "a step without a time limit fits"
    );

    let WaitReason::Unschedulable { workers, .. } = &harness.wait_reasons(run, Some("101s"))[0]
    else {
        panic!("it fits")
    };
    assert_eq!(
        workers[0].1,
        UnschedulableReason::Terminating {
            remaining: Span::from_secs(100)
        }
    );

    harness.time += 60_000_000;
    // Reconnecting does not extend its lifetime.
    harness.apply(vec![Command::Hello(with_lifetime(100))]);
    let run = harness.submit(&limited(&[30, 50]), &[]);
    assert!(
        harness.running_paths().contains(&"30s"),
        "{:?}",
        harness.running_paths()
    );

    let WaitReason::Unschedulable { workers, .. } = &harness.wait_reasons(run, Some("50s"))[0]
    else {
        panic!("it fits")
    };
    assert_eq!(
        workers[0].1,
        UnschedulableReason::Terminating {
            remaining: Span::from_secs(40)
        }
    );

    harness.apply(vec![Command::Hello(hello(WorkerId(8), 1, 1))]);
    harness.settle();
    assert_runs_on(&harness, "50s", "w8");
}

#[test]
fn a_local_worker_matches_every_label_and_resource() {
    let mut harness = Harness::empty();
    let any = "*".to_owned();
    let worker = WorkerHello {
        labels: vec![(any.clone(), any.clone())],
        resources: vec![(any, 5)],
        ..hello(WorkerId(7), 1, 4)
    };
    harness.apply(vec![Command::leader_up(), Command::Hello(worker)]);
    let step = task("a").resource("licences", 3).requires("zone", "a");
    harness.submit(&graph(&[step, task("b").resource("licences", 3)]), &[]);
    assert_eq!(harness.running_paths(), ["a"], "five licences in all");

    harness.succeed("a", &[]);
    assert_eq!(harness.running_paths(), ["b"]);
}

#[test]
fn runs_of_one_priority_share_the_workers() {
    let mut harness = with_gpus();
    let gpu_task = |name| task(name).cpus(500).resource("gpus", 1);
    let many = ["a1", "a2", "a3", "a4", "a5"].map(gpu_task);
    harness.submit(&graph(&many), &[]);
    harness.submit(&graph(&["b1", "b2"].map(gpu_task)), &[]);
    let mut served = Vec::new();
    while let Some(first) = harness
        .running_paths()
        .first()
        .map(|path| (*path).to_owned())
    {
        harness.succeed(&first, &[]);
        served.push(first);
    }

    assert_eq!(
        served,
        ["a1", "a2", "b1", "a3", "b2", "a4", "a5"],
        "they take turns"
    );
}

#[test]
fn a_higher_priority_is_served_first() {
    let mut harness = Harness::new(1);
    for (name, priority) in [("first", 0), ("low", -1), ("usual", 0), ("high", 5)] {
        harness.submit(&graph(&[task(name).priority(priority)]), &[]);
    }
    for name in ["first", "high", "usual", "low"] {
        // Short steps of the same kind may be leased ahead, behind this one.
        assert_eq!(harness.running_paths()[0], name);
        harness.succeed(name, &[]);
    }
}

#[test]
fn waiting_steps_are_counted_by_requirement() {
    let mut harness = with_gpus();
    let mut steps: Vec<_> = (0..7).map(|no| task(&format!("cpu {no}"))).collect();
    steps.extend((0..3).map(|no| task(&format!("gpu {no}")).cpus(1).resource("gpus", 3)));
    steps.extend([task("urgent").cpus(1).resource("gpus", 3).priority(5)]);
    steps.extend((0..2).map(|no| task(&format!("lock {no}")).cpus(9_000).mutex("db")));
    let mut graph = graph(&steps);
    for (task, seconds) in graph.tasks.iter_mut().zip(1..=10) {
        task.time_limit = Some(Span::from_secs(seconds));
    }

    harness.submit(&graph, &[]);
    let demands = harness.state.demand();
    let demands: Vec<_> = demands
        .iter()
        .map(|demand| (demand.steps, demand.cpu_millis, demand.time_limit))
        .collect();
    let limit = Some(Span::from_secs(7));
    assert_eq!(
        demands,
        [(4, 1, None), (1, 1_000, limit), (1, 9_000, None)],
        "6 CPUs exist"
    );

    let demand = &harness.state.demand()[0];
    assert_eq!(demand.placement.amounts, [("gpus".to_owned(), 3)]);
    assert_eq!(
        harness.state.workers_for(demand).unwrap(),
        UnavailableWorkers {
            undersized: 2,
            ..UnavailableWorkers::default()
        }
    );
    assert_eq!(
        harness
            .state
            .workers_for(&harness.state.demand()[1])
            .unwrap(),
        UnavailableWorkers {
            busy: 2,
            ..UnavailableWorkers::default()
        }
    );

    harness.apply(vec![Command::Drain {
        worker: WorkerId(8),
        enabled: true,
    }]);
    let workers = harness
        .state
        .workers_for(&harness.state.demand()[1])
        .unwrap();
    assert_eq!(
        workers,
        UnavailableWorkers {
            busy: 1,
            draining: 1,
            ..UnavailableWorkers::default()
        }
    );
}

#[test]
fn prefetched_leases_count_as_waiting() {
    let mut harness = Harness::new(2);
    let steps: Vec<_> = (0..10).map(|no| task(&format!("a{no}"))).collect();
    harness.submit(&graph(&steps), &[]);
    assert_eq!(harness.state.demand()[0].steps, 8);
    harness.succeed("a0", &[]);
    assert!(
        harness.running_paths().len() > 2,
        "short trials are prefetched: {:?}",
        harness.running_paths()
    );
    assert_eq!(harness.state.demand()[0].steps, 7);
}

#[test]
fn a_share_of_a_gpu_must_fit_on_one_device() {
    let mut harness = with_gpus();
    let share = |name, millis| task(name).cpus(100).resource(GPU_SHARE, millis);
    harness.submit(
        &graph(&[share("a", 600), share("b", 600), share("c", 600)]),
        &[],
    );
    assert_eq!(harness.running_paths(), ["a", "b"]);

    harness.submit(&graph(&[share("d", 400)]), &[]);
    let device = |path| harness.running[&harness.fence(path)].shared_gpu;
    assert_eq!(["a", "b", "d"].map(device), [Some(0), Some(1), Some(0)]);

    harness.succeed("a", &[]);
    assert_eq!(harness.running_paths(), ["b", "d", "c"]);
}

#[test]
fn halves_of_two_gpus_are_not_a_whole_one() {
    let mut harness = with_gpus();
    let halves = ["a", "b", "c", "d"].map(|name| task(name).cpus(100).resource(GPU_SHARE, 500));
    harness.submit(&graph(&halves), &[]);
    harness.submit(&graph(&[task("whole").resource("gpus", 1)]), &[]);

    harness.succeed("a", &[]);
    harness.succeed("c", &[]);
    assert_eq!(harness.running_paths(), ["b", "d"]);
    harness.succeed("b", &[]);
    assert_eq!(harness.running_paths(), ["d", "whole"]);
}

#[test]
fn namespaces_do_not_share_a_gpu() {
    let mut harness = with_gpus();
    for name in ["ml", "etl", "web"] {
        harness.submit_to(name, &[task(name).cpus(100).resource(GPU_SHARE, 100)]);
    }
    assert_eq!(harness.running_paths(), ["ml", "etl"]);
    harness.succeed("ml", &[]);
    assert_eq!(harness.running_paths(), ["etl", "web"]);
}
