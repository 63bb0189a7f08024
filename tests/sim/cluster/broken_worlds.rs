//! Deliberately broken worlds: the checks of a full simulation must detect them.

use dagmar_common::time::Span;

use super::world::World;
use super::{agree, life, weather};

/// One extra random draw simulates a machine that is not deterministic.
#[test]
#[should_panic(expected = "the same seed gives another history")]
fn a_nondeterministic_simulation_is_detected() {
    let right = life(7, false);
    let mut other = World::new(7);
    other.air.random.below(2);
    other.live(weather(7));
    agree(&right, &other);
}

#[test]
#[should_panic(expected = "somebody is awake for nothing")]
fn a_world_whose_time_does_not_move() {
    let mut world = World::new(1);
    world.nodes[0].machine.disk.dawdles = true;
    world.live(Span::from_secs(10));
}

/// These disks lose their last entry in some crashes, which only a full simulation can detect.
#[test]
#[should_panic(expected = "log ends at")]
fn disks_that_forget() {
    for seed in 0..50 {
        let mut world = World::new(seed);
        world.nodes.iter_mut().for_each(|node| node.machine.disk.forgets = true);
        world.live(Span::from_secs(60));
    }
}

/// Clients never get an answer.
#[test]
#[should_panic(expected = "something is left undone: clients ask: [true")]
fn a_fault_free_phase_that_never_ends() {
    let mut world = World::new(1);
    world.deaf = true;
    world.live(Span::from_secs(10));
}

#[test]
#[should_panic(expected = "a stream ended in the calm")]
fn a_fault_free_phase_with_a_suspended_worker() {
    let mut world = World::new(1);
    world.live(Span::from_secs(10));
    world.stays_quiet(|world| {
        let until = world.air.now + Span::from_secs(60);
        world.stations.iter_mut().for_each(|station| station.paused_until = until);
    });
}
