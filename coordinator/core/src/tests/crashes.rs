//! Crashing supervisors and workers: the trial that causes the crashes fails, others do not.

use dagmar_common::lease::HeldAs;
use dagmar_common::limits::{ALONE_AFTER, CRASH_LIMIT};
use dagmar_common::record::RunStatus;

use super::builder::{graph, task};
use super::world::World;

/// Runs a crashing step next to an innocent one until both end; returns the number of crashes.
fn deaths(world: &mut World, die: impl Fn(&mut World)) -> u8 {
    let run = world.submit(&graph(&[task("kills"), task("innocent")]), &[]);
    let mut deaths = 0;
    while !world.ended.contains_key(&run) {
        let is_shared =
            world.paths() == ["innocent", "kills"] || world.paths() == ["kills", "innocent"];
        assert_eq!(is_shared, deaths < ALONE_AFTER, "after {deaths}: {:?}", world.paths());
        if world.paths() == ["innocent"] {
            world.succeed("innocent", &[]);
        } else {
            die(world);
            deaths += 1;
        }
    }
    assert_eq!(world.shape(run), "innocent✓ kills✗");
    deaths
}

#[test]
fn a_trial_that_kills_supervisors_fails_and_the_one_beside_it_succeeds() {
    assert_eq!(deaths(&mut World::new(2), World::kill_supervisor), CRASH_LIMIT);
}

#[test]
fn a_trial_that_kills_its_worker_fails_and_the_one_beside_it_succeeds() {
    for how_far in [HeldAs::Running, HeldAs::Queued] {
        let die = |world: &mut World| world.restart_after(2, |_| how_far);
        assert_eq!(deaths(&mut World::new(2), die), CRASH_LIMIT, "{how_far:?}");
    }
}

#[test]
fn a_trial_with_checkpoints_survives_many_lost_workers() {
    let mut world = World::new(1);
    let mut graph = graph(&[task("long")]);
    graph.tasks[0].keep.push("ckpt/".to_owned());
    let run = world.submit(&graph, &[]);
    for _ in 0..19 * CRASH_LIMIT {
        world.restart_after(1, |_| HeldAs::Running);
    }
    assert_eq!(world.paths(), ["long"]);
    for _ in 0..CRASH_LIMIT {
        world.restart_after(1, |_| HeldAs::Running);
    }
    assert_eq!(world.shape(run), "long✗");
}

#[test]
fn stopping_a_worker_repeatedly_fails_no_trial() {
    let mut world = World::new(1);
    let run = world.submit(&graph(&[task("a")]), &[]);
    for _ in 0..2 * CRASH_LIMIT {
        world.restart_worker(1);
    }
    world.succeed("a", &[]);
    assert_eq!(world.shape(run), "a✓");
}

/// A supervisor is sent more than it can run, and all of it is returned when it dies.
#[test]
fn trials_that_only_waited_for_cpus_are_not_to_blame() {
    let mut world = World::new(1);
    let steps: Vec<_> = (0..12).map(|number| task(&format!("t{number}"))).collect();
    let run = world.submit(&graph(&steps), &[]);
    world.succeed("t0", &[]);
    for _ in 0..=CRASH_LIMIT {
        world.kill_supervisor();
        assert!(world.paths().len() > 1, "they need not run alone: {:?}", world.paths());
        let first = world.paths()[0].to_owned();
        world.succeed(&first, &[]);
    }
    world.play(&[], &[]);
    assert_eq!(world.ended.get(&run), Some(&RunStatus::Succeeded));
}

#[test]
fn nothing_is_granted_beside_a_trial_that_runs_alone() {
    let mut world = World::new(4);
    world.submit(&graph(&[task("kills")]), &[]);
    for _ in 0..ALONE_AFTER {
        world.kill_supervisor();
    }
    assert_eq!(world.paths(), ["kills"]);
    world.submit(&graph(&[task("other"), task("more")]), &[]);
    assert_eq!(world.paths(), ["kills"]);
    world.succeed("kills", &[]);
    assert_eq!(world.paths().len(), 2);
}
