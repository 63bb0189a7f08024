//! Log compaction: when a snapshot is due, and how much of the log is truncated behind it.

use dagmar_state_machine::State;
use dagmar_types::ids::LogIndex;

use crate::replica::SnapshotMeta;

/// The minimum log size that triggers a snapshot; the log must also outgrow the last snapshot.
/// Every replica keeps the log in memory, where small entries take about twice their size.
pub const LOG_BYTES_MIN: u64 = 16 << 20;
/// Entries retained behind a snapshot for followers that lag slightly.
pub const ENTRIES_RETAINED: u64 = 1_000;

#[derive(Clone, Copy, Debug)]
pub struct SnapshotPolicy {
    pub log_bytes_min: u64,
    pub entries_retained: u64,
}

impl SnapshotPolicy {
    /// The policy for a disk that has room for only this many bytes of entries. The number of
    /// entries that stay behind a snapshot shrinks in the same proportion.
    pub fn limited_to(self, log_bytes_max: u64) -> SnapshotPolicy {
        if log_bytes_max >= self.log_bytes_min {
            return self;
        }
        SnapshotPolicy {
            log_bytes_min: log_bytes_max,
            entries_retained: self.entries_retained * log_bytes_max / self.log_bytes_min,
        }
    }
}

impl Default for SnapshotPolicy {
    fn default() -> Self {
        SnapshotPolicy {
            log_bytes_min: LOG_BYTES_MIN,
            entries_retained: ENTRIES_RETAINED,
        }
    }
}

#[derive(Debug)]
pub struct LogCompaction {
    policy: SnapshotPolicy,
    /// Log bytes since the last snapshot was frozen.
    log_bytes: u64,
    last_snapshot_bytes: u64,
    /// Whether a snapshot is needed regardless of log size, for example for a new member.
    is_forced: bool,
    /// Whether to remove all entries behind the next snapshot.
    purges_log: bool,
    /// The number of entries to retain behind the snapshot that is being saved.
    retained: u64,
    /// Whether a snapshot is being saved. If the driver fails to save one, no other is taken and
    /// the log grows.
    is_saving: bool,
}

/// A leader's snapshot that is durable here and restored.
pub struct ReceivedSnapshot {
    pub(crate) meta: SnapshotMeta,
    pub(crate) state: State,
}

impl LogCompaction {
    pub fn new(policy: SnapshotPolicy) -> Self {
        LogCompaction {
            policy,
            log_bytes: 0,
            last_snapshot_bytes: 0,
            is_forced: false,
            purges_log: false,
            retained: policy.entries_retained,
            is_saving: false,
        }
    }

    pub fn on_applied(&mut self, bytes: usize) {
        self.log_bytes += bytes as u64;
    }

    pub fn on_membership_changed(&mut self) {
        self.is_forced = true;
    }

    /// Forces a snapshot and a full truncation, because old entries still contain deleted data.
    pub fn request_purge(&mut self) {
        self.is_forced = true;
        self.purges_log = true;
    }

    /// Starts a snapshot if one is due.
    pub fn start_if_due(&mut self) -> bool {
        // A large state waits for an equally large log, which amortises the cost of snapshots.
        let is_due = self.log_bytes >= self.policy.log_bytes_min.max(self.last_snapshot_bytes);
        if self.is_saving || (!is_due && !self.is_forced) {
            return false;
        }
        self.log_bytes = 0;
        self.retained = if std::mem::take(&mut self.purges_log) {
            0
        } else {
            self.policy.entries_retained
        };
        self.is_forced = false;
        self.is_saving = true;
        true
    }

    /// Returns the index before which the log may be truncated.
    pub fn on_saved(&mut self, index: LogIndex, bytes: u64) -> LogIndex {
        self.is_saving = false;
        self.last_snapshot_bytes = bytes;
        LogIndex(index.0.saturating_sub(self.retained))
    }

    pub fn on_installed(&mut self) {
        self.log_bytes = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshots_are_taken_one_at_a_time_when_the_log_outgrows_the_last() {
        let mut compaction = LogCompaction::new(SnapshotPolicy {
            log_bytes_min: 100,
            entries_retained: 10,
        });
        assert!(!compaction.start_if_due());

        compaction.on_applied(100);
        assert!(compaction.start_if_due());
        compaction.on_applied(500);
        assert!(!compaction.start_if_due(), "one is being saved");
        assert_eq!(compaction.on_saved(LogIndex(30), 501), LogIndex(20));
        assert!(
            !compaction.start_if_due(),
            "the last one is larger than the log since"
        );

        compaction.on_applied(1);
        assert!(compaction.start_if_due());
        compaction.on_membership_changed();
        assert!(!compaction.start_if_due());
        assert_eq!(compaction.on_saved(LogIndex(7), 0), LogIndex(0));
        assert!(compaction.start_if_due(), "a new member needs it");

        compaction.request_purge();
        assert_eq!(
            compaction.on_saved(LogIndex(50), 0),
            LogIndex(40),
            "this one started before the purge"
        );
        assert!(compaction.start_if_due());
        assert_eq!(compaction.on_saved(LogIndex(60), 0), LogIndex(60));
    }
}
