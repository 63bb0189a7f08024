//! Seeds that once found a bug; CI runs all of them, and `cargo test` the last.

/// Regression seeds for the cluster simulation, each with the bug that it found. Each bug also has
/// a small test next to its fix, or an assertion in the simulator, since any change to the
/// simulator changes a seed's history.
pub const CLUSTER: [(u64, &str); 5] = [
    (0, "what a leader proposed while it handed over in vain was lost: a run never left the state"),
    (1, "a graph that somebody began to stage in pieces of another size could never be staged"),
    (20, "a worker within says what an earlier life had begun, or it is begun again"),
    (214, "a log that a crash left behind the snapshot it was sent took no entry ever again"),
    (101_000, "two streams within one process drove each other out, for ever"),
];
