//! How long steps wait for a worker.
//!
//! The state has only the order in which nodes became ready. An observer of the log turns that into
//! times, at no cost for each waiting step and without adding to the replicated state.
//! `NodeRow::at` holds a node's position in that order until the node ends.

use dagmar_state_types::effect::{Effect, RunEvent};
use dagmar_types::time::{Span, WallTime};

use crate::state::SchedulerState;

/// Beyond this number, neighbouring marks are merged.
const MARKS_MAX: usize = 4_096;
/// Merging shortens a wait by at most its length divided by this.
const PRECISION: u64 = 32;

/// When each position in the order of readiness was reached.
#[derive(Debug, Default)]
pub struct QueueClock {
    /// Oldest first.
    marks: Vec<Mark>,
}

/// The nodes after the previous mark, up to `sequence`, became ready between these times.
#[derive(Clone, Copy, Debug)]
struct Mark {
    sequence: u64,
    earliest: WallTime,
    latest: WallTime,
}

impl QueueClock {
    /// Takes note of an entry that was just applied, and reports the wait of each step that it has
    /// leased. Steps that a snapshot brought count as ready since `now`.
    pub fn on_applied(
        &mut self,
        state: &SchedulerState,
        effects: &[Effect],
        now: WallTime,
        mut report: impl FnMut(Span),
    ) {
        // Prefer the time that the entry records, since it may be applied much later in a replay.
        let entry_time = effects.iter().find_map(|effect| match effect {
            Effect::Event(RunEvent::Node { at, .. }) => Some(*at),
            _ => None,
        });
        let now = entry_time.unwrap_or(now);
        self.mark(state.ready_sequence, now);
        for effect in effects {
            if let Effect::Start { fence, .. } = effect
                && let Some(lease) = state.leases.live(*fence)
                && let node = state.runs.get(lease.run_index).nodes.get(lease.node)
                && let Some(ready) = self.time_of(node.ready_sequence())
            {
                report(now.since(ready));
            }
        }
    }

    /// Since when the oldest step has waited that lacks nothing but a worker.
    pub fn waiting_since(&self, state: &SchedulerState) -> Option<WallTime> {
        let waiting = state.waiting_trials(|_| true);
        let heads = waiting
            .iter()
            .filter_map(|trials| trials.queue.oldest_sequence());
        self.time_of(heads.min()?)
    }

    fn time_of(&self, sequence: u64) -> Option<WallTime> {
        let index = self.marks.partition_point(|mark| mark.sequence < sequence);
        Some(self.marks.get(index)?.latest)
    }

    fn mark(&mut self, sequence: u64, now: WallTime) {
        if self
            .marks
            .last()
            .is_some_and(|last| last.sequence >= sequence)
        {
            return;
        }

        self.marks.push(Mark {
            sequence,
            earliest: now,
            latest: now,
        });
        if self.marks.len() >= MARKS_MAX {
            self.compact(now);
        }
    }

    /// Reduces the marks to at most half of [`MARKS_MAX`].
    fn compact(&mut self, now: WallTime) {
        // Merge neighbours whose combined span is small compared with their age, so that the error
        // stays a small fraction of the wait.
        for mark in std::mem::take(&mut self.marks) {
            let tolerance = now.since(mark.latest).0 / PRECISION;
            match self.marks.last_mut() {
                Some(earlier) if mark.latest.since(earlier.earliest).0 <= tolerance => {
                    earlier.sequence = mark.sequence;
                    earlier.latest = mark.latest;
                }
                _ => self.marks.push(mark),
            }
        }

        // Merging is enough unless the clock has jumped back and forth. Then drop the oldest marks.
        self.marks
            .drain(..self.marks.len().saturating_sub(MARKS_MAX / 2));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_wait_in_a_busy_cluster_keeps_its_precision_in_bounded_memory() {
        let mut clock = QueueClock::default();
        let entries = 200_000;
        let time = |sequence: u64| WallTime(sequence as i64 * 10_000);
        for sequence in 1..=entries {
            clock.mark(sequence, time(sequence));
        }

        assert!(clock.marks.len() < MARKS_MAX);
        for sequence in (1..entries).step_by(997) {
            let error = clock
                .time_of(sequence)
                .unwrap()
                .0
                .abs_diff(time(sequence).0);
            assert!(
                error <= time(entries).since(time(sequence)).0 / PRECISION,
                "{sequence}"
            );
        }
    }
}
