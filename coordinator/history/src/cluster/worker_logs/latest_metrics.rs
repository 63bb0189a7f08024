//! A cache of the latest metrics of running attempts. Clients poll for these, and each call would
//! otherwise load all metrics of an attempt from the store again.
//!
//! An attempt logs its metrics as lines. The cache keeps the lines with the last value of each metric,
//! and the position from which to continue reading.

use dagmar_storage::log_segments::LogOwner;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::step_metrics::MetricRecord;
use parking_lot::Mutex;

use super::tail::ChunkPosition;

const CACHE_BYTES_MAX: usize = 16 << 20;
const ATTEMPT_BYTES_MAX: usize = 4 << 20;
/// The memory that an attempt takes besides its lines.
const ATTEMPT_OVERHEAD_BYTES: usize = 128;

#[derive(Clone, Default)]
pub struct LatestMetrics {
    /// Lines of the attempt's metrics, in their order. The last one may be incomplete.
    pub(crate) lines: Vec<u8>,
    pub(crate) read_until: ChunkPosition,
}

impl LatestMetrics {
    /// Drops the lines whose metrics all have a later value.
    pub fn drop_superseded(&mut self) {
        let mut names = SortedSet::new();
        let mut kept = Vec::new();
        // Go from the newest line to the oldest, and keep a line if it has a metric not yet seen.
        for line in self.lines.split_inclusive(|byte| *byte == b'\n').rev() {
            let text = String::from_utf8_lossy(line);
            let Some(record) = text.strip_suffix('\n').and_then(MetricRecord::parse) else {
                // The line is incomplete, or says which attempt this one continues.
                kept.push(line);
                continue;
            };
            let known = names.len();
            names.extend(record.values.into_iter().map(|(name, _)| name.into_owned()));
            if names.len() > known {
                kept.push(line);
            }
        }
        kept.reverse();
        self.lines = kept.concat();
    }

    pub fn is_too_large(&self) -> bool {
        self.memory() > ATTEMPT_BYTES_MAX
    }

    fn memory(&self) -> usize {
        self.lines.len() + ATTEMPT_OVERHEAD_BYTES
    }
}

#[derive(Default)]
pub struct LatestMetricsCache(Mutex<CacheState>);

#[derive(Default)]
struct CacheState {
    attempts: SortedMap<LogOwner, LatestMetrics>,
    bytes: usize,
}

impl LatestMetricsCache {
    pub fn get(&self, attempt: &LogOwner) -> LatestMetrics {
        let state = self.0.lock();
        state.attempts.get(attempt).cloned().unwrap_or_default()
    }

    pub fn insert(&self, attempt: LogOwner, latest: LatestMetrics) {
        let mut state = self.0.lock();
        // Starting afresh removes the attempts that have ended, and costs the others one full read.
        if state.bytes > CACHE_BYTES_MAX {
            *state = CacheState::default();
        }
        state.bytes += latest.memory();
        if let Some(replaced) = state.attempts.insert(attempt, latest) {
            state.bytes -= replaced.memory();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_superseded_lines_are_dropped() {
        let rest = "log\t2\t\tb\t2\nlog\t3\t\ta\t3\nlog\t4\t\ta\t4";
        let mut latest = LatestMetrics {
            lines: format!("continues\t1\nlog\t1\t\ta\t1\n{rest}").into_bytes(),
            ..<_>::default()
        };
        latest.drop_superseded();
        assert_eq!(latest.lines, format!("continues\t1\n{rest}").into_bytes());
    }
}
