//! The raft-rs configuration, with the reason for each setting.

use dagmar_types::ids::ReplicaId;
use dagmar_types::time::Span;
use raft::{Config, ReadOnlyOption};

/// The default tick interval: a tenth of the [election timeout](ELECTION_TIMEOUT).
pub const TICK: Span = Span(ELECTION_TIMEOUT.0 / ELECTION_TICKS);
/// The default election timeout. Members may use different values: safety does not depend on
/// clocks.
pub const ELECTION_TIMEOUT: Span = Span::from_secs(1);
/// The allowed election timeouts. The minimum still exceeds the default heartbeat interval.
pub const ELECTION_TIMEOUT_RANGE: std::ops::RangeInclusive<Span> =
    Span::from_millis(300)..=Span::from_secs(10);
/// Ticks without a heartbeat after which a follower asks for votes; jitter adds up to as many
/// again.
pub const ELECTION_TICKS: u64 = 10;
/// Ticks between two heartbeats of a leader.
pub const HEARTBEAT_TICKS: u64 = 2;

/// The size of one append message; by default the library would send one entry a message.
const APPEND_BYTES_MAX: u64 = 64 << 10;
/// Append messages in flight to one follower; more wait for its answers.
const APPENDS_IN_FLIGHT_MAX: usize = 256;
/// Proposed bytes that are not committed; beyond this bound proposals are refused as `Full`.
const UNCOMMITTED_BYTES_MAX: u64 = 4 << 20;
/// Committed bytes returned per `Ready`.
const COMMITTED_BYTES_MAX: u64 = 4 << 20;

#[derive(Clone, Copy, Debug)]
pub struct ReplicaConfig {
    pub id: ReplicaId,
    /// The seed of the election jitter; equal seeds give equal histories.
    pub seed: u64,
    /// Unique per process start, so that reads of different processes never share a context.
    pub boot_nonce: u64,
}

pub(crate) fn raft_config(id: ReplicaId, applied: u64) -> Config {
    Config {
        id: id.0,
        election_tick: ELECTION_TICKS as usize,
        heartbeat_tick: HEARTBEAT_TICKS as usize,
        // The state lives in memory, so a start has applied exactly what the snapshot holds, and
        // raft hands out everything after it again. The stored commit index plays no part.
        applied,
        // Both are off by default. Without them a member that was cut off disturbs the others when
        // it returns, and a leader that is cut off does not notice.
        pre_vote: true,
        check_quorum: true,
        // The alternative, leader leases, trusts clocks.
        read_only_option: ReadOnlyOption::Safe,
        max_size_per_msg: APPEND_BYTES_MAX,
        max_inflight_msgs: APPENDS_IN_FLIGHT_MAX,
        max_uncommitted_size: UNCOMMITTED_BYTES_MAX,
        max_committed_size_per_ready: COMMITTED_BYTES_MAX,
        ..Config::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_settings_are_valid_and_safe() {
        let config = raft_config(ReplicaId(1), 7);
        config.validate().expect("valid");
        assert!(config.pre_vote && config.check_quorum);
        assert_eq!(config.read_only_option, ReadOnlyOption::Safe);
        assert_eq!(config.applied, 7);
        assert!(config.max_uncommitted_size < u64::MAX && config.max_size_per_msg > 0);
        assert!(config.max_committed_size_per_ready < u64::MAX);
    }
}
