//! The simulated cluster: one or three replicas on model disks, workers, clients, and a network.
//!
//! `DAGMAR_SEEDS=2000 .ci/extended simulation` runs more seeds.

mod added_work;
mod checker_tests;
mod clients;
mod clock;
mod crash_points;
mod deliveries;
mod deployments;
mod environment;
mod event_checker;
mod faults;
mod guarantee_checker;
mod intruder;
mod intrusion_checker;
mod machine;
mod network;
mod node;
mod operator;
mod partitions;
mod process;
mod replication_checker;
mod simulation;
mod simulation_tests;
mod worker_machine;
mod workload;

use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::{panic, thread};

use dagmar_support::size::is_full;
use dagmar_types::time::Span;
use rustix::time::{ClockId, clock_gettime};

use self::crash_points::CRASH_POINTS;
use self::simulation::Simulation;
use crate::random::Random;
use crate::regression_seeds;
use crate::seeds::{DEFAULT_SEEDS, env_number, seed_count};

/// With this many seeds, every common event occurs.
const ALL_COMMON_SEEDS: u64 = 24;
/// With this many seeds, even the rarest events occur, such as a crash at each crash point.
const ALL_RARE_SEEDS: u64 = 200;

/// The length of the fault phase.
fn fault_phase_duration(seed: u64) -> Span {
    Span::from_secs(Random::new(!seed).pick(&[60, 120, 240, 600]))
}

fn simulate(seed: u64, is_verbose: bool) -> Simulation {
    let sim = Simulation::new(seed);
    let mut sim = if is_verbose { sim.verbose() } else { sim };
    sim.run(fault_phase_duration(seed));
    sim
}

/// Simulates one seed, and prints how to reproduce it if it fails.
fn simulate_seed(seed: u64) -> thread::Result<Simulation> {
    let result = panic::catch_unwind(|| simulate(seed, false));
    if result.is_err() {
        println!(
            "seed {seed} fails; `DAGMAR_SEED={seed} cargo test -p dagmar-sim \
             a_seed_replays -- --nocapture` prints its trace"
        );
    }
    result
}

/// Simulates all seeds, with one thread per CPU. Simulations are independent of each other.
fn simulate_all(seeds: Range<u64>) -> Statistics {
    let next = AtomicU64::new(seeds.start);
    let total = Mutex::new(Statistics::default());
    let run_seeds = || {
        while let seed = next.fetch_add(1, Ordering::Relaxed)
            && seed < seeds.end
        {
            let started_at = thread_cpu_seconds();
            let sim = simulate_seed(seed).unwrap_or_else(|payload| {
                next.store(seeds.end, Ordering::Relaxed);
                panic::resume_unwind(payload);
            });
            let cpu_seconds = thread_cpu_seconds() - started_at;
            total
                .lock()
                .expect("the lock is not poisoned")
                .add(&sim, cpu_seconds);
        }
    };

    thread::scope(|scope| {
        let threads = thread::available_parallelism().map_or(1, usize::from);
        for _ in 0..threads {
            scope.spawn(run_seeds);
        }
    });
    total.into_inner().expect("the lock is not poisoned")
}

#[test]
fn invariants_hold_for_many_seeds() {
    let seeds = seed_count();
    let first = env_number("DAGMAR_FIRST_SEED").unwrap_or(0);
    let total = simulate_all(first..first + seeds);
    total.print(seeds);
    if seeds >= ALL_COMMON_SEEDS {
        total.assert_coverage(seeds);
    }
}

#[test]
fn a_malicious_worker_changes_nothing() {
    let mut sim = (0..)
        .map(Simulation::new)
        .find(Simulation::has_intruder)
        .expect("some have one");
    sim.run(Span::from_secs(30));
    let checker = sim.env.intrusion_checker.expect("it watches the intruder");
    assert!(
        checker.forged_outcomes > 0,
        "the intruder has never hit a live lease"
    );
}

#[derive(Default)]
struct Statistics {
    /// CPU time, in seconds.
    cpu_seconds: f64,
    time: u64,
    faults: u64,
    crashes: u64,
    state_restores: u64,
    partitions: u64,
    elections: u64,
    downlevel_entries: u64,
    snapshots_installed: u64,
    halts: u64,
    clones: u64,
    replaced: u64,
    drained: u64,
    removed: u64,
    rejoins: u64,
    regained_leases: u64,
    rejected_messages: u64,
    snapshots_saved: u64,
    commands: u64,
    compared_entries: u64,
    compared_states: u64,
    records: u64,
    responses: u64,
    queries: u64,
    staged: u64,
    /// Failed steps that were retried while their run was live.
    retried: u64,
    redirects: u64,
    checked_operations: usize,
    outcomes: u64,
    at_most_once_starts: u64,
    aborted_stages: u64,
    forged_outcomes: u64,
    crashes_by_point: [u64; CRASH_POINTS.len()],
}

impl Statistics {
    fn add(&mut self, sim: &Simulation, cpu_seconds: f64) {
        self.cpu_seconds += cpu_seconds;
        let Simulation {
            env,
            response_counters,
            nodes,
            ..
        } = sim;
        let counters = &env.counters;
        self.time += counters.time.0;
        self.faults += counters.faults;
        self.crashes += counters.crashes;
        self.state_restores += counters.state_restores;
        self.partitions += counters.partitions;
        self.elections += counters.elections;
        self.downlevel_entries += counters.downlevel_entries;
        self.snapshots_installed += counters.snapshots_installed;
        self.halts += counters.halts;
        self.clones += counters.clones;
        self.replaced += sim.operator.replaced;
        self.drained += sim.operator.drained;
        self.removed += sim.operator.removed;
        self.rejoins += counters.rejoins;
        self.regained_leases += env.replication_checker.regained_leases;
        self.rejected_messages += counters.rejected_messages;
        self.snapshots_saved += counters.snapshots_saved;
        self.commands += env.replication_checker.commands;
        self.compared_entries += env.replication_checker.compared_entries;
        self.compared_states += env.replication_checker.compared_states;
        self.records += env.guarantee_checker.records;
        self.responses += response_counters.responses;
        self.queries += response_counters.queries;
        self.staged += response_counters.staged;
        self.retried += response_counters.retried;
        self.redirects += response_counters.redirects;
        self.checked_operations += env.history.len();
        self.outcomes += env.lease_checker.outcomes;
        self.at_most_once_starts += counters.at_most_once_starts;
        self.aborted_stages += counters.aborted_stages;
        if let Some(checker) = &env.intrusion_checker {
            self.forged_outcomes += checker.forged_outcomes;
        }

        for node in nodes {
            let crashes_by_point = node.machine.crash_plan.crashes;
            for (total, count) in self.crashes_by_point.iter_mut().zip(crashes_by_point) {
                *total += count;
            }
        }
    }

    fn print(&self, seeds: u64) {
        let Statistics {
            faults,
            crashes,
            state_restores,
            partitions,
            halts,
            clones,
            rejoins,
            ..
        } = self;
        let Statistics {
            elections,
            snapshots_installed,
            snapshots_saved,
            rejected_messages,
            ..
        } = self;
        let Statistics {
            commands,
            compared_entries,
            compared_states,
            records,
            outcomes,
            ..
        } = self;
        let Statistics {
            responses,
            queries,
            staged,
            redirects,
            checked_operations,
            ..
        } = self;
        let hours = self.time as f64 / 3.6e9;
        let seconds = self.time as f64 / 1e6;
        println!(
            "-- {seeds} seeds, {hours:.2} simulated hours, {:.0} x real time per core, {:.1} \
             commands a second, a fault every {:.1} s",
            seconds / self.cpu_seconds,
            *commands as f64 / seconds,
            seconds / *faults as f64
        );
        println!(
            "{faults} faults: {crashes} crashes, {partitions} partitions, {state_restores} restores, \
             {halts} hung disks, {clones} cloned workers ({rejoins} rejoined)"
        );
        println!(
            "{elections} elections, {snapshots_saved} snapshots written, {snapshots_installed} sent and installed, \
             {} replicas replaced, {rejected_messages} peer messages rejected, {} entries for replicas \
             of the previous version; {} workers drained, {} removed, {} leases regained by lost \
             workers",
            self.replaced, self.downlevel_entries, self.drained, self.removed, self.regained_leases
        );
        println!(
            "{responses} requests answered, {staged} of them staged, {redirects} redirected to the \
             leader; {queries} queries; {checked_operations} operations checked for linearizability; {} failed \
             steps retried",
            self.retried
        );
        println!(
            "{commands} commands, {outcomes} outcomes, {records} runs recorded, {} at-most-once \
             trials, {} stopped during file transfer; {compared_entries} entries and \
             {compared_states} states compared with the reference",
            self.at_most_once_starts, self.aborted_stages
        );
        println!(
            "{} forged outcomes for live leases were refused",
            self.forged_outcomes
        );
        for (point, count) in CRASH_POINTS.iter().zip(self.crashes_by_point) {
            println!("{count:>8} crashes at {point:?}");
        }
    }

    /// Asserts that every kind of event has occurred; one that has not was not tested.
    fn assert_coverage(&self, seeds: u64) {
        assert!(
            self.records > seeds,
            "too few runs finish under these faults"
        );

        let replicas = [
            self.halts,
            self.staged,
            self.snapshots_installed,
            self.replaced,
            self.downlevel_entries,
        ];
        let workers = [
            self.clones,
            self.rejoins,
            self.drained,
            self.removed,
            self.aborted_stages,
        ];
        let rare = [
            &replicas[..],
            &workers,
            &[self.retried, self.forged_outcomes],
        ]
        .concat();
        assert!(rare.iter().all(|occurrences| *occurrences > 0), "{rare:?}");
        assert!(
            self.regained_leases > 0 || seeds < ALL_RARE_SEEDS,
            "no worker regained a lease"
        );

        for (point, count) in CRASH_POINTS.iter().zip(self.crashes_by_point) {
            assert!(count > 0 || seeds < ALL_RARE_SEEDS, "no crash at {point:?}");
        }
    }
}

/// CPU time of this thread, so that other processes do not count.
fn thread_cpu_seconds() -> f64 {
    let now = clock_gettime(ClockId::ThreadCPUTime);
    now.tv_sec as f64 + now.tv_nsec as f64 / 1e9
}

#[test]
fn regression_seeds_pass() {
    let mut seeds = regression_seeds::CLUSTER.map(|(seed, _)| seed);
    if is_full() {
        seeds.reverse();
    }
    for seed in seeds.into_iter().take(seed_count() as usize) {
        simulate_seed(seed).unwrap_or_else(|payload| panic::resume_unwind(payload));
    }
}

#[test]
fn a_seed_replays_deterministically() {
    let requested = env_number("DAGMAR_SEED");
    // Seed 1 has a long fault phase, which is too slow for the fast tier.
    let seed = requested.unwrap_or(u64::from(seed_count() > DEFAULT_SEEDS));
    assert_same_trace(&simulate(seed, requested.is_some()), &simulate(seed, false));
}

/// Asserts that two simulations of one seed have the same trace.
fn assert_same_trace(first: &Simulation, second: &Simulation) {
    let digest = |sim: &Simulation| sim.env.trace.digest();
    assert_eq!(
        digest(first),
        digest(second),
        "the same seed produced a different trace"
    );
}
