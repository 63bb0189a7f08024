//! When a snapshot is due, and snapshots received from a leader.

use dagmar_common::ids::LogIndex;
use dagmar_coordinator_core::State;
use dagmar_replica::SnapshotMeta;

/// The minimum log size that triggers a snapshot; the log must also outgrow the last snapshot.
pub const LOG_BYTES_MIN: u64 = 64 << 20;
/// Entries retained behind a snapshot for followers that lag slightly.
pub const ENTRIES_RETAINED: u64 = 1_000;

#[derive(Clone, Copy, Debug)]
pub struct SnapshotPolicy {
    pub log_bytes_min: u64,
    pub entries_kept: u64,
}

impl Default for SnapshotPolicy {
    fn default() -> Self {
        SnapshotPolicy { log_bytes_min: LOG_BYTES_MIN, entries_kept: ENTRIES_RETAINED }
    }
}

#[derive(Debug)]
pub struct Snapshots {
    rule: SnapshotPolicy,
    /// Log bytes since the last snapshot was frozen.
    log_bytes: u64,
    last_bytes: u64,
    /// Whether a snapshot is needed regardless of log size, for example for a new member.
    is_forced: bool,
    /// Whether to remove all entries behind the next snapshot.
    purges_log: bool,
    /// The number of entries to retain behind the snapshot that is being saved.
    kept: u64,
    /// Whether a snapshot is being saved. If the shell fails to save one, no other is taken and the
    /// log grows.
    is_saving: bool,
}

/// A leader's snapshot that is durable here and restored.
pub struct ReceivedSnapshot {
    pub meta: SnapshotMeta,
    pub state: State,
}

impl Snapshots {
    pub fn new(rule: SnapshotPolicy) -> Self {
        let (log_bytes, last_bytes, kept) = (0, 0, rule.entries_kept);
        let (is_forced, purges_log, is_saving) = (false, false, false);
        Snapshots { rule, log_bytes, last_bytes, is_forced, purges_log, kept, is_saving }
    }

    pub fn applied(&mut self, bytes: usize) {
        self.log_bytes += bytes as u64;
    }

    pub fn members_changed(&mut self) {
        self.is_forced = true;
    }

    /// Forces a snapshot and a full truncation, because old entries still contain deleted data.
    pub fn clean(&mut self) {
        (self.is_forced, self.purges_log) = (true, true);
    }

    /// Begins a snapshot if one is due.
    pub fn begin(&mut self) -> bool {
        let is_due = self.log_bytes >= self.rule.log_bytes_min.max(self.last_bytes);
        if self.is_saving || !is_due && !self.is_forced {
            return false;
        }
        self.log_bytes = 0;
        self.kept = if std::mem::take(&mut self.purges_log) { 0 } else { self.rule.entries_kept };
        (self.is_forced, self.is_saving) = (false, true);
        true
    }

    /// Returns the index before which the log may be truncated.
    pub fn saved(&mut self, index: LogIndex, bytes: u64) -> LogIndex {
        self.is_saving = false;
        self.last_bytes = bytes;
        LogIndex(index.0.saturating_sub(self.kept))
    }

    pub fn installed(&mut self) {
        self.log_bytes = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshots_are_taken_one_at_a_time_when_the_log_outgrows_the_last() {
        let mut snapshots = Snapshots::new(SnapshotPolicy { log_bytes_min: 100, entries_kept: 10 });
        assert!(!snapshots.begin());
        snapshots.applied(100);
        assert!(snapshots.begin());
        snapshots.applied(500);
        assert!(!snapshots.begin(), "one is being saved");
        assert_eq!(snapshots.saved(LogIndex(30), 501), LogIndex(20));
        assert!(!snapshots.begin(), "the last one is larger than the log since");
        snapshots.applied(1);
        assert!(snapshots.begin());
        snapshots.members_changed();
        assert!(!snapshots.begin());
        assert_eq!(snapshots.saved(LogIndex(7), 0), LogIndex(0));
        assert!(snapshots.begin(), "a newcomer waits for it");
        snapshots.clean();
        assert_eq!(snapshots.saved(LogIndex(50), 0), LogIndex(40), "this one began before");
        assert!(snapshots.begin());
        assert_eq!(snapshots.saved(LogIndex(60), 0), LogIndex(60));
    }
}
