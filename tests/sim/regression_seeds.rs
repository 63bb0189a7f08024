//! Seeds that once found a bug. `.ci/extended simulation` runs all of them, `.ci/run` the last, and
//! a quick `cargo test` the first.

/// Regression seeds for the cluster simulation, each with the bug that it found. Each bug also has
/// a small test next to its fix, or an assertion in the simulator, since any change to the
/// simulator changes a seed's trace.
pub const CLUSTER: [(u64, &str); 7] = [
    (
        0,
        "proposals during a failed leadership transfer were lost, so a run was never archived",
    ),
    (
        1,
        "a partly staged graph could not be staged again with a different chunk size",
    ),
    (
        20,
        "a local worker did not report trials of an earlier incarnation, so they ran again",
    ),
    (
        214,
        "after a crash during a snapshot install, the log rejected all further entries",
    ),
    (
        952,
        "the simulated supervisor kept waking for the deadline of a process that was stopping",
    ),
    (
        1_096,
        "`fail_fast` recorded a step as skipped although its lost, prefetched lease had run",
    ),
    (
        101_000,
        "two streams of a local worker replaced each other endlessly",
    ),
];
