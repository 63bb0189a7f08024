//! The [rule level](crate::rule_level), or version of the replicated rules, that a graph needs.
//!
//! Old and new coordinators of one cluster must accept the same graphs. So a key that was added
//! after the lowest supported level is rejected until the log has reached the level that introduced it.

use super::{DecodeError, Task};
use crate::rule_level::TEST_LEVEL;

/// Tests of upgrades need a key that older coordinators do not support. A mutex with this name
/// plays that part: it requires [`TEST_LEVEL`]. No real key requires a level at present.
pub const TEST_LEVEL_MUTEX: &str = "dagmar-test-level";

/// A pipeline key with the level that it needs. Values are ordered by level, so `max` finds the
/// most demanding key of a graph. The default needs no level.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RequiredLevel {
    level: u32,
    key: &'static str,
}

impl RequiredLevel {
    pub fn of_task(task: &Task) -> Self {
        // Without `..`, so that a new field does not compile until it has a level.
        let Task {
            function: _,
            arguments: _,
            max_attempts: _,
            retry_on: _,
            backoff: _,
            time_limit: _,
            resources: _,
            placement: _,
            guarantees: _,
            mutex,
            pool: _,
            environment: _,
            returns: _,
            catalog: _,
            secrets: _,
            cache: _,
            trace: _,
            varies: _,
            replay: _,
            poll: _,
            attached_streams: _,
        } = task;

        if mutex.as_deref() == Some(TEST_LEVEL_MUTEX) {
            return RequiredLevel {
                level: TEST_LEVEL,
                key: TEST_LEVEL_MUTEX,
            };
        }
        RequiredLevel::default()
    }

    /// Rejects the key if a log of this level does not have it.
    pub fn check(self, level: u32) -> Result<(), DecodeError> {
        if self.level <= level {
            Ok(())
        } else {
            Err(DecodeError::LevelTooLow { key: self.key })
        }
    }
}
