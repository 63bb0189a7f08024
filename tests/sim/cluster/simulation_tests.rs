//! Deliberately broken simulations: the checks of a full simulation must detect them.

use dagmar_types::time::Span;

use super::assert_same_trace;
use super::simulation::Simulation;

/// One extra random draw simulates a machine that is not deterministic.
#[test]
#[should_panic(expected = "the same seed produced a different trace")]
fn detects_nondeterminism() {
    let mut baseline = Simulation::new(7);
    baseline.run(Span::from_secs(10));
    let mut perturbed = Simulation::new(7);
    perturbed.env.random.below(2);
    perturbed.run(Span::from_secs(10));
    assert_same_trace(&baseline, &perturbed);
}

#[test]
#[should_panic(expected = "busy loop: time does not advance")]
fn detects_a_busy_loop() {
    let mut sim = Simulation::new(1);
    sim.nodes[0].machine.disk.spins = true;
    sim.run(Span::from_secs(10));
}

/// These disks lose their last entry in some crashes, which only a full simulation can detect.
#[test]
#[should_panic(expected = "log ends at")]
fn detects_disks_that_lose_durable_entries() {
    for seed in 0..50 {
        let mut sim = Simulation::new(seed);
        for node in sim.nodes.iter_mut() {
            node.machine.disk.loses_entries = true;
        }
        sim.run(Span::from_secs(60));
    }
}

/// Clients never get an answer.
#[test]
#[should_panic(expected = "not quiescent: clients waiting: [true")]
fn detects_a_fault_free_phase_that_never_ends() {
    let mut sim = Simulation::new(1);
    sim.drops_responses = true;
    sim.recovery_timeout = Span::from_secs(600);
    sim.run(Span::from_secs(10));
}

#[test]
#[should_panic(expected = "a stream closed in the fault-free phase")]
fn detects_a_stream_that_closes_in_the_fault_free_phase() {
    let mut sim = Simulation::new(1);
    sim.run(Span::from_secs(10));
    sim.assert_stays_quiescent(|sim| {
        let until = sim.env.now + Span::from_secs(60);
        for machine in sim.workers.iter_mut() {
            machine.paused_until = until;
        }
    });
}
