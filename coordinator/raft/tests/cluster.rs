//! Three replicas in one thread, from a seed: crashes, loss, partitions, slow disks, snapshots.

mod simulation;

use simulation::{DiskMode, Simulation};

/// Steps of 10 ms: half a minute of faults for each seed.
const STEPS: u32 = 3_000;

/// Number of seeds; `DAGMAR_TEST_SEEDS` asks for more.
#[allow(
    clippy::disallowed_methods,
    reason = "the number of seeds comes from the environment"
)]
fn seeds() -> u64 {
    std::env::var("DAGMAR_TEST_SEEDS")
        .ok()
        .and_then(|text| text.parse().ok())
        .unwrap_or(30)
}

#[test]
fn nothing_acknowledged_is_lost_and_no_two_replicas_differ() {
    let mut totals = simulation::Totals::default();
    let seeds = seeds();
    for seed in 0..seeds {
        let mut simulation = Simulation::new(seed, 3, DiskMode::Durable);
        simulation
            .run(STEPS)
            .unwrap_or_else(|violation| panic!("seed {seed}: {violation}"));
        simulation
            .heal()
            .unwrap_or_else(|violation| panic!("seed {seed}, healed: {violation}"));
        totals.add(&simulation.totals);
    }

    // The faults must really have happened, or nothing was tested.
    assert!(totals.acknowledged > 250 * seeds, "{totals:?}");
    assert!(totals.crashes > 5 * seeds, "{totals:?}");
    assert!(totals.partitions > 5 * seeds / 2, "{totals:?}");
    assert!(totals.elections > 5 * seeds / 2, "{totals:?}");
    assert!(totals.installs > seeds / 10, "{totals:?}");
    assert!(totals.reads > 50 * seeds, "{totals:?}");
    assert!(totals.dropped > seeds / 2, "{totals:?}");
}

#[test]
fn equal_seeds_give_equal_histories() {
    let history = |seed| {
        let mut simulation = Simulation::new(seed, 3, DiskMode::Durable);
        simulation.run(STEPS).unwrap();
        (simulation.totals, simulation.digest())
    };
    for seed in 1_000..1_005 {
        assert_eq!(history(seed), history(seed), "seed {seed}");
    }
    assert_ne!(history(1_000).1, history(1_001).1);
}

#[test]
fn disks_that_lose_acknowledged_writes_are_detected() {
    let detected = (0..15).filter(|seed| {
        let mut simulation = Simulation::new(*seed, 3, DiskMode::LosesWrites);
        simulation
            .run(STEPS)
            .and_then(|()| simulation.heal())
            .is_err()
    });
    assert!(detected.count() > 5, "this test would not see a lost write");
}
