//! Checking the invariants of the state, for tests, the fuzzer and the simulator.

/// Returns an error with this text unless the condition holds.
#[macro_export]
macro_rules! holds {
    ($condition:expr, $($words:tt)+) => {
        if !$condition {
            return Err(format!($($words)+));
        }
    };
}
