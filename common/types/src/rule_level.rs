//! Rule levels: versions of the behavior of the replicated state machine.
//!
//! A log names its level, and its entries and snapshots use that number as their stored version. A
//! cluster raises the level only when all of its members support the new one.

/// The highest level of this build.
///
/// A change to what `apply` does with existing commands needs a new level, and a branch that keeps
/// the old behavior for logs of lower levels. A constant can change without one, because its value
/// is in the log.
pub const LEVEL: u32 = 12;

/// The lowest level at which this build can replay and lead. It is normally that of the previous
/// release, so that the coordinators of a cluster can be upgraded one at a time.
pub const LEVEL_MIN: u32 = 12;

/// Stands in for the next level in tests of upgrades. It adds one command and one graph key, both
/// without effect. No release gets this number, so a real later level is never mistaken for it.
pub const TEST_LEVEL: u32 = u16::MAX as u32;

/// Whether this build can replay a log of this level.
pub fn is_supported(level: u32) -> bool {
    (LEVEL_MIN..=LEVEL).contains(&level) || level == TEST_LEVEL
}
