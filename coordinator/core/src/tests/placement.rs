//! Tests of placement: resources besides CPUs, labels, and priorities.

use dagmar_common::graph::{LIFETIME, Placement};
use dagmar_common::ids::WorkerId;
use dagmar_common::time::Span;

use super::builder::{graph, task};
use super::world::{World, hello};
use crate::ask::{Passed, Reason, UnschedulableReason, misfits};
use crate::command::{Command, WorkerHello};

/// The world's own worker w7, and w8 with two CPUs, two GPUs and a label.
fn with_gpus() -> World {
    let mut world = World::new(4);
    world.apply(vec![Command::Hello(gpu_worker(1, 2))]);
    world
}

fn gpu_worker(life: u64, gpus: u64) -> WorkerHello {
    WorkerHello {
        resources: vec![("gpus".to_owned(), gpus)],
        labels: vec![("zone".to_owned(), "a".to_owned())],
        ..hello(WorkerId(8), life, 2)
    }
}

#[track_caller]
fn runs_on(world: &World, path: &str, worker: &str) {
    let lease = world.state.lease(world.fence(path)).expect("it is leased");
    assert_eq!(&**world.state.worker(lease.worker).expect("it is known").name, worker, "{path}");
}

#[test]
fn steps_run_where_their_resources_and_labels_are() {
    let mut world = with_gpus();
    let fit = |name| task(name).cpus(500).asks("gpus", 1);
    let steps = [fit("a"), fit("b"), fit("c"), task("d").requires("zone", "a"), task("e")];
    let run = world.submit(&graph(&steps), &[]);
    let mut paths = world.paths();
    paths.sort_unstable();
    assert_eq!(paths, ["a", "b", "d", "e"], "both gpus are taken");
    ["a", "b", "d"].iter().for_each(|path| runs_on(&world, path, "w8"));
    let none = UnschedulableReason::TooLittle { name: "gpus".to_owned(), amount: 0 };
    let taken = UnschedulableReason::Taken { name: "gpus".to_owned(), free: 0 };
    let amounts = vec![("gpus".to_owned(), 1)];
    let expected = Reason::Needs {
        cpu_millis: 500,
        placement: Placement { amounts, ..Placement::default() },
        workers: vec![("w7".into(), none), ("w8".into(), taken)],
    };
    assert_eq!(world.why(run, Some("c"))[0], expected);
    world.succeed("a", &[]);
    runs_on(&world, "c", "w8");
}

#[test]
fn a_step_that_fits_no_worker_is_named_until_one_comes() {
    let mut world = with_gpus();
    let steps = [task("a"), task("b").asks("gpus", 3), task("c").requires("zone", "b")];
    let run = world.submit(&graph(&steps), &[]);
    let named = |world: &World| {
        let all = misfits(&world.state, run).into_iter();
        all.map(|(step, _)| step.to_string()).collect::<Vec<_>>()
    };
    assert_eq!(named(&world), ["b", "c"]);
    world.apply(vec![Command::Hello(gpu_worker(2, 3))]);
    world.settle();
    assert_eq!(named(&world), ["c"]);
    runs_on(&world, "b", "w8");
}

#[test]
fn a_worker_gets_only_steps_that_fit_its_remaining_lifetime() {
    let mut world = World::empty();
    let lasts = |seconds: u64| {
        let resources = vec![(LIFETIME.to_owned(), seconds * 1_000_000)];
        WorkerHello { resources, ..hello(WorkerId(7), 1, 9) }
    };
    world.apply(vec![Command::leader_up(), Command::Hello(lasts(100))]);
    let limited = |seconds: &[u64]| {
        let steps: Vec<_> = seconds.iter().map(|it| task(&format!("{it}s"))).collect();
        let mut graph = graph(&steps);
        for (task, seconds) in graph.tasks.iter_mut().zip(seconds) {
            task.time_limit = (*seconds > 0).then(|| Span::from_secs(*seconds));
        }
        graph
    };
    let run = world.submit(&limited(&[0, 50, 100, 101]), &[]);
    let mut paths = world.paths();
    paths.sort_unstable();
    assert_eq!(paths, ["0s", "100s", "50s"], "nobody knows how long the first one takes");
    let Reason::Needs { workers, .. } = &world.why(run, Some("101s"))[0] else { panic!("it can") };
    assert_eq!(workers[0].1, UnschedulableReason::Leaves { left: Span::from_secs(100) });
    world.time += 60_000_000;
    // Reconnecting does not extend its lifetime.
    world.apply(vec![Command::Hello(lasts(100))]);
    let run = world.submit(&limited(&[30, 50]), &[]);
    assert!(world.paths().contains(&"30s"), "{:?}", world.paths());
    let Reason::Needs { workers, .. } = &world.why(run, Some("50s"))[0] else { panic!("it can") };
    assert_eq!(workers[0].1, UnschedulableReason::Leaves { left: Span::from_secs(40) });
    world.apply(vec![Command::Hello(hello(WorkerId(8), 1, 1))]);
    world.settle();
    runs_on(&world, "50s", "w8");
}

#[test]
fn the_worker_of_a_local_run_takes_every_label_and_resource() {
    let mut world = World::empty();
    let any = "*".to_owned();
    let worker = WorkerHello {
        labels: vec![(any.clone(), any.clone())],
        resources: vec![(any, 5)],
        ..hello(WorkerId(7), 1, 4)
    };
    world.apply(vec![Command::leader_up(), Command::Hello(worker)]);
    let step = task("a").asks("licences", 3).requires("zone", "a");
    world.submit(&graph(&[step, task("b").asks("licences", 3)]), &[]);
    assert_eq!(world.paths(), ["a"], "five licences in all");
    world.succeed("a", &[]);
    assert_eq!(world.paths(), ["b"]);
}

#[test]
fn runs_of_one_priority_share_the_workers() {
    let mut world = with_gpus();
    let fit = |name| task(name).cpus(500).asks("gpus", 1);
    let many = ["a1", "a2", "a3", "a4", "a5"].map(fit);
    world.submit(&graph(&many), &[]);
    world.submit(&graph(&["b1", "b2"].map(fit)), &[]);
    let mut served = Vec::new();
    while let Some(first) = world.paths().first().map(|path| (*path).to_owned()) {
        world.succeed(&first, &[]);
        served.push(first);
    }
    assert_eq!(served, ["a1", "a2", "b1", "a3", "b2", "a4", "a5"], "they take turns");
}

#[test]
fn a_higher_priority_is_served_first() {
    let mut world = World::new(1);
    for (name, priority) in [("first", 0), ("low", -1), ("usual", 0), ("high", 5)] {
        world.submit(&graph(&[task(name).priority(priority)]), &[]);
    }
    for name in ["first", "high", "usual", "low"] {
        // Short steps of the same kind may be leased ahead, behind this one.
        assert_eq!(world.paths()[0], name);
        world.succeed(name, &[]);
    }
}

#[test]
fn waiting_steps_are_counted_by_requirement() {
    let mut world = with_gpus();
    let mut steps: Vec<_> = (0..7).map(|no| task(&format!("cpu {no}"))).collect();
    steps.extend((0..3).map(|no| task(&format!("gpu {no}")).cpus(1).asks("gpus", 3)));
    steps.extend([task("urgent").cpus(1).asks("gpus", 3).priority(5)]);
    steps.extend((0..2).map(|no| task(&format!("lock {no}")).cpus(9_000).mutex("db")));
    let mut graph = graph(&steps);
    for (task, seconds) in graph.tasks.iter_mut().zip(1..=10) {
        task.time_limit = Some(Span::from_secs(seconds));
    }
    world.submit(&graph, &[]);
    let found = world.state.demand();
    let found: Vec<_> = found.iter().map(|it| (it.steps, it.cpu_millis, it.time_limit)).collect();
    let limit = Some(Span::from_secs(7));
    assert_eq!(found, [(4, 1, None), (1, 1_000, limit), (1, 9_000, None)], "6 cpus are there");
    let asked = &world.state.demand()[0];
    assert_eq!(asked.placement.amounts, [("gpus".to_owned(), 3)]);
    assert_eq!(asked.workers, Passed { too_small: 2, ..Passed::default() });
    assert_eq!(world.state.demand()[1].workers, Passed { busy: 2, ..Passed::default() });
    world.apply(vec![Command::Drain { worker: WorkerId(8), is_on: true }]);
    let workers = world.state.demand()[1].workers;
    assert_eq!(workers, Passed { busy: 1, draining: 1, ..Passed::default() });
}

#[test]
fn leases_granted_ahead_count_as_waiting() {
    let mut world = World::new(2);
    let steps: Vec<_> = (0..10).map(|no| task(&format!("a{no}"))).collect();
    world.submit(&graph(&steps), &[]);
    assert_eq!(world.state.demand()[0].steps, 8);
    world.succeed("a0", &[]);
    assert!(world.paths().len() > 2, "short trials are granted ahead: {:?}", world.paths());
    assert_eq!(world.state.demand()[0].steps, 7);
}
