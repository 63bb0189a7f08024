//! Stores the leader's findings about the partitions of a pipeline, so that they survive a change
//! of leader.
//!
//! Two things cannot be derived from the records of builds: which alerts were raised, and when the
//! conditions of a partition first held. Both can concern partitions without a run, of which there
//! are more with every period. So alerts are stored as ranges, and the number of times is limited.

use std::sync::Arc;

use bincode::{Decode, Encode};
use dagmar_run_log::alert::{PartitionAlert, PartitionProblem};
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::partition::{PartitionId, PartitionKey, PartitionNo, Partitioning};
use dagmar_types::time::WallTime;

use super::build::Stamp;

/// The most ready times that a pipeline stores. For further partitions, `catch_up` counts from the
/// latest successes of their inputs, which can only give them more time.
const READY_TIMES_MAX: usize = 10_000;

/// The findings about one pipeline. The maps are shared, because most changes copy the pipeline
/// without touching them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Observations {
    /// When all conditions first held, for the partitions that could not start at that time.
    ready: Arc<SortedMap<PartitionId, WallTime>>,
    alerted: Arc<SortedMap<(PartitionProblem, Option<PartitionKey>), PeriodSet>>,
}

/// What the leader proposes to add to the [`Observations`].
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Observation {
    /// The latest change that the leader had seen.
    pub seen: Stamp,
    pub finding: Finding,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Finding {
    Ready(SortedMap<PartitionId, WallTime>),
    Problem {
        partitions: Vec<PartitionId>,
        alert: PartitionAlert,
    },
    /// This period has not ended. What is recorded about it and later ones comes from a clock that
    /// was ahead, and would keep them from being built or alerted when their time really comes.
    Premature(PartitionNo),
    /// These were alerted as stale, and are done again without a rebuild.
    NoLongerStale(Vec<PartitionId>),
}

/// A set of periods, stored as a map from the first to the last period of each range. No two ranges
/// touch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
struct PeriodSet(SortedMap<PartitionNo, PartitionNo>);

impl PeriodSet {
    /// The last period of the range that contains `number`.
    fn end_of_range(&self, number: PartitionNo) -> Option<PartitionNo> {
        let (_, last) = self.0.range(..=number).next_back()?;
        (number <= *last).then_some(*last)
    }

    fn insert(&mut self, number: PartitionNo) {
        if self.end_of_range(number).is_some() {
            return;
        }
        let last = self.0.remove(&number.next()).unwrap_or(number);
        let first = match self.0.range(..number).next_back() {
            Some((first, end)) if end.next() == number => *first,
            _ => number,
        };
        self.0.insert(first, last);
    }

    fn remove(&mut self, number: PartitionNo) {
        let Some((&first, &last)) = self.0.range(..=number).next_back() else {
            return;
        };
        if last < number {
            return;
        }
        self.0.remove(&first);
        if first < number {
            self.0.insert(first, number.previous());
        }
        if number < last {
            self.0.insert(number.next(), last);
        }
    }

    fn last(&self) -> Option<PartitionNo> {
        self.0.values().next_back().copied()
    }

    fn remove_from(&mut self, number: PartitionNo) {
        self.0.retain(|first, _| *first < number);
        if let Some(last) = self.0.values_mut().next_back() {
            *last = number.previous().min(*last);
        }
    }

    /// The periods that `other` lacks. Common ranges are skipped as a whole.
    fn without(&self, other: &PeriodSet) -> Vec<PartitionNo> {
        let mut numbers = Vec::new();
        for (first, last) in &self.0 {
            let mut number = *first;
            while number <= *last {
                match other.end_of_range(number) {
                    Some(end) => number = end,
                    None => numbers.push(number),
                }
                number = number.next();
            }
        }
        numbers
    }
}

/// A stale partition gets one alert, whichever of the two forms it has at that time.
fn subject(
    problem: PartitionProblem,
    id: &PartitionId,
) -> (PartitionProblem, Option<PartitionKey>) {
    if problem.is_staleness() {
        (PartitionProblem::Stale, id.key.clone())
    } else {
        (problem, id.key.clone())
    }
}

impl Observations {
    pub(crate) fn len(&self) -> usize {
        self.ready.len() + self.alerted.len()
    }

    pub fn ready_since(&self, id: &PartitionId) -> Option<WallTime> {
        self.ready.get(id).copied()
    }

    pub fn was_alerted(&self, problem: PartitionProblem, id: &PartitionId) -> bool {
        let periods = self.alerted.get(&subject(problem, id));
        periods.is_some_and(|periods| periods.end_of_range(id.number).is_some())
    }

    pub fn room_for_ready_times(&self) -> usize {
        READY_TIMES_MAX.saturating_sub(self.ready.len())
    }

    /// The periods about which something is recorded here, but not in the `earlier` observations.
    pub fn added_since(&self, earlier: &Observations) -> SortedSet<PartitionNo> {
        let mut numbers = SortedSet::new();
        if !Arc::ptr_eq(&self.ready, &earlier.ready) {
            let added = self
                .ready
                .keys()
                .filter(|id| !earlier.ready.contains_key(id));
            numbers.extend(added.map(|id| id.number));
        }
        if !Arc::ptr_eq(&self.alerted, &earlier.alerted) {
            let empty = PeriodSet::default();
            for (subject, periods) in self.alerted.iter() {
                numbers.extend(periods.without(earlier.alerted.get(subject).unwrap_or(&empty)));
            }
        }
        numbers
    }

    /// The latest period about which anything is recorded.
    pub fn last_period(&self) -> Option<PartitionNo> {
        let last_ready = self.ready.keys().next_back().map(|id| id.number);
        self.alerted
            .values()
            .filter_map(PeriodSet::last)
            .chain(last_ready)
            .max()
    }

    /// Forgets the period `number` and all later ones.
    pub(crate) fn forget_from(&mut self, number: PartitionNo) {
        Arc::make_mut(&mut self.ready).retain(|id, _| id.number < number);
        for periods in Arc::make_mut(&mut self.alerted).values_mut() {
            periods.remove_from(number);
        }
    }

    pub(crate) fn record_ready(&mut self, id: PartitionId, time: WallTime) {
        if self.room_for_ready_times() > 0 {
            Arc::make_mut(&mut self.ready).entry(id).or_insert(time);
        }
    }

    /// Drops the time of a partition that no longer waits for its first build.
    pub(crate) fn forget_ready(&mut self, id: &PartitionId) {
        if self.ready.contains_key(id) {
            Arc::make_mut(&mut self.ready).remove(id);
        }
    }

    pub(crate) fn record_alert(&mut self, problem: PartitionProblem, id: &PartitionId) {
        let periods = Arc::make_mut(&mut self.alerted).entry(subject(problem, id));
        periods.or_default().insert(id.number);
        if problem == PartitionProblem::Missed {
            self.forget_ready(id);
        }
    }

    /// Lets a partition be alerted again when it next becomes stale.
    pub(crate) fn forget_staleness(&mut self, id: &PartitionId) {
        if self.was_alerted(PartitionProblem::Stale, id) {
            let periods =
                Arc::make_mut(&mut self.alerted).entry(subject(PartitionProblem::Stale, id));
            periods.or_default().remove(id.number);
        }
    }

    /// Forgets the keys and the partitions that a new version no longer has.
    pub(crate) fn restrict_to(&mut self, partitioning: &Partitioning) {
        Arc::make_mut(&mut self.ready).retain(|id, _| partitioning.contains(id));
        // A removed key keeps its builds, and a deploy must not alert the stale ones again.
        Arc::make_mut(&mut self.alerted).retain(|(problem, key), _| {
            problem.is_staleness() || partitioning.has_key(key.as_ref())
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(numbers: &[i32]) -> PeriodSet {
        let mut set = PeriodSet::default();
        for number in numbers {
            set.insert(PartitionNo(*number));
        }
        set
    }

    #[test]
    fn adjacent_periods_merge_in_any_order() {
        let periods = set(&[5, 3, 9, 4, 4, 2, 6]);
        assert_eq!(periods.0.len(), 2);
        assert_eq!(
            periods.without(&set(&[3, 4, 6, 7])),
            [2, 5, 9].map(PartitionNo)
        );
    }

    #[test]
    fn a_removal_shortens_or_splits_a_range() {
        let mut periods = set(&[1, 2, 3, 4, 5, 6, 9]);
        for number in [0, 1, 4, 6, 8, 9] {
            periods.remove(PartitionNo(number));
        }
        assert_eq!(periods, set(&[2, 3, 5]));
    }
}
