//! Chooses the seeds of a test from the environment, and says how to replay one that fails.

use std::panic::{self, RefUnwindSafe};
use std::thread;

use dagmar_support::size::{is_full, quick_or_full};
use dagmar_types::collections::SortedMap;

/// A simulation is about ten times slower without optimisation, so only `.ci/extended` runs more.
pub const DEFAULT_SEEDS: u64 = 1;
/// After this many failing seeds, further ones are unlikely to show anything new.
const FAILURES_MAX: usize = 10;

/// How often each interesting case has occurred.
pub type Coverage = SortedMap<&'static str, u64>;

pub fn env_number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok()?.parse().ok()
}

pub fn seed_count() -> u64 {
    env_number("DAGMAR_SEEDS").unwrap_or(DEFAULT_SEEDS)
}

/// The number of seeds for a simulated cluster with a special workload, which takes longer.
pub fn workload_seed_count() -> u64 {
    (seed_count() / 3).max(quick_or_full(1, 2))
}

/// Simulates `count` seeds. At full size, each of the `cases` must occur in some of them. The second
/// argument of `simulate` asks it to print its trace.
pub fn check_seeds(
    count: u64,
    cases: &[&str],
    simulate: impl Fn(u64, bool) -> Coverage + RefUnwindSafe,
) {
    if let Some(seed) = env_number("DAGMAR_SEED") {
        simulate(seed, true);
        return;
    }

    let first = env_number("DAGMAR_FIRST_SEED").unwrap_or(0);
    let mut total = Coverage::new();
    let mut failed = Vec::new();
    for seed in first..first + count {
        let Ok(coverage) = panic::catch_unwind(|| simulate(seed, false)) else {
            let test = thread::current().name().unwrap_or_default().to_owned();
            println!(
                "seed {seed} fails; `DAGMAR_SEED={seed} cargo test -p dagmar-sim {test} -- \
                 --nocapture` prints its trace"
            );
            failed.push(seed);
            if failed.len() == FAILURES_MAX {
                break;
            }
            continue;
        };
        for (case, count) in coverage {
            *total.entry(case).or_default() += count;
        }
    }

    println!("{total:?}");
    assert!(failed.is_empty(), "the seeds {failed:?} fail");
    if is_full() {
        for case in cases {
            assert!(total.contains_key(case), "there were no {case}");
        }
    }
}
