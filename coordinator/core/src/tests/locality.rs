//! Data locality: steps go to the worker that has the most bytes of their inputs.

use dagmar_common::data::DataFile;
use dagmar_common::ids::{Digest, RunNo, WorkerId};
use dagmar_common::lease::Ending;

use super::builder::{graph, task};
use super::world::{World, hello, outcome};
use crate::ask::Reason;
use crate::command::Command;

const OTHER: WorkerId = WorkerId(8);
const SIZE: u64 = 2 << 30;

/// Two workers with two CPUs each: w7 and w8. The step `make` runs on the latter, and then `use`
/// and `more` get its file.
fn world(size: u64) -> (World, RunNo) {
    let mut world = World::new(2);
    world.apply(vec![Command::Hello(hello(OTHER, 1, 2))]);
    let users = ["use", "more"].map(|name| task(name).needs(&["make"]));
    let steps = [task("hold").cpus(2_000), task("make"), users[0].clone(), users[1].clone()];
    let mut graph = graph(&steps);
    for (task, pattern) in graph.tasks[2..].iter_mut().zip(["data/b*", "./data/big"]) {
        task.catalog.get.push(pattern.to_owned());
    }
    let run = world.submit(&graph, &[]);
    assert_eq!(worker(&world, "make"), "w8");
    let file = DataFile {
        path: "data/big".into(),
        blob: Digest::of(b"big"),
        size,
        is_program: false,
        is_stored: true,
    };
    world.succeed("hold", &[]);
    let fence = world.fence("make");
    let mut made = outcome(fence, Ending::Succeeded, &[]);
    made.outputs.push(file.to_output());
    world.running.remove(&fence);
    world.apply(vec![Command::Outcomes { worker: OTHER, outcomes: vec![made] }]);
    world.settle();
    (world, run)
}

fn worker(world: &World, path: &str) -> String {
    let lease = world.state.lease(world.fence(path)).expect("it is leased");
    world.state.worker(lease.worker).expect("it is known").name.to_string()
}

fn near(world: &World, run: RunNo, path: &str) -> u64 {
    match &world.why(run, Some(path))[..] {
        [Reason::Running { near, .. }] => *near,
        other => panic!("{other:?}"),
    }
}

#[test]
fn steps_go_where_their_large_files_are() {
    let (world, run) = world(SIZE);
    for path in ["use", "more"] {
        assert_eq!((&*worker(&world, path), near(&world, run, path)), ("w8", SIZE), "{path}");
    }
}

#[test]
fn small_files_do_not_affect_placement() {
    let (world, run) = world(1_000);
    assert_eq!(worker(&world, "use"), "w7");
    assert_eq!(near(&world, run, "use"), 0);
}
