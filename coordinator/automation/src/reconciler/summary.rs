//! The reconciler's cache for one pipeline: counts of its partitions by state, timers, and the
//! periods that need work.
//!
//! The unit is a period with all its keys. No status is kept, so the memory does not grow with the
//! number of keys, and whoever needs a status gets it from the rules.

use std::ops::RangeInclusive;

use dagmar_run_log::alert::PartitionProblem;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::partition::{PartitionId, PartitionNo};
use dagmar_types::time::WallTime;

use super::facts::recorded_periods;
use super::partition_status::{MissingReason, PartitionState, PartitionStatus};
use super::rules::{Rules, Upstream};
use crate::deployment::{ON_TIME, Observations};

/// How many of the partitions whose periods have ended are in each state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PartitionCounts {
    pub done: u32,
    pub stale: u32,
    pub running: u32,
    pub failed: u32,
    /// Includes those that are ready to start.
    pub waiting: u32,
    /// Does not include `history`.
    pub missing: u32,
    /// Partitions without a build that were due before they were deployed.
    pub history: u32,
    /// These are also counted under their states.
    pub late: u32,
}

impl PartitionCounts {
    fn count(&mut self, status: &PartitionStatus) {
        self.late += u32::from(status.is_late);
        match status.state {
            PartitionState::Done => self.done += 1,
            PartitionState::Stale(_) => self.stale += 1,
            PartitionState::Running => self.running += 1,
            PartitionState::Failed => self.failed += 1,
            PartitionState::Waiting(_) | PartitionState::Ready { .. } => self.waiting += 1,
            // Most historical periods are never evaluated, so they are counted as the remainder.
            PartitionState::Missing(MissingReason::History) => {}
            PartitionState::Missing(_) => self.missing += 1,
        }
    }

    fn combine(self, other: Self, operation: fn(u32, u32) -> u32) -> Self {
        PartitionCounts {
            done: operation(self.done, other.done),
            stale: operation(self.stale, other.stale),
            running: operation(self.running, other.running),
            failed: operation(self.failed, other.failed),
            waiting: operation(self.waiting, other.waiting),
            missing: operation(self.missing, other.missing),
            history: operation(self.history, other.history),
            late: operation(self.late, other.late),
        }
    }

    /// The partitions that are neither done nor historical.
    pub fn unfinished(self) -> u32 {
        self.stale + self.running + self.failed + self.waiting + self.missing
    }

    /// Greater for counts that need attention more urgently.
    fn urgency(self) -> impl Ord {
        let worst_first = [
            self.failed,
            self.missing,
            self.late,
            self.stale,
            self.running,
            self.waiting,
        ];
        worst_first.map(|count| count > 0)
    }
}

/// Consecutive periods of one pipeline, with all their keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartitionSpan {
    pub periods: RangeInclusive<PartitionNo>,
    pub counts: PartitionCounts,
    /// The latest of the periods that need attention most, or else the one in the middle.
    pub worst: PartitionNo,
}

#[derive(Debug, Default)]
pub(super) struct Summary {
    /// The first period that had not ended at the last evaluation. Nothing from there on can start.
    current: PartitionNo,
    current_end: WallTime,
    /// The periods in which every key is done. They are the majority, and need only their count.
    finished: SortedMap<PartitionNo, u32>,
    unfinished: SortedMap<PartitionNo, PeriodSummary>,
    /// How many counted partitions of a period are not required, such as those of removed keys.
    not_required: SortedMap<PartitionNo, u32>,
    not_required_total: u32,
    timers: SortedSet<(WallTime, PartitionNo)>,
    /// The periods that the last update had no budget for. They keep their earlier counts, and are
    /// in none of the sets below.
    pub(crate) deferred: SortedSet<PartitionNo>,
    pub(crate) counts: PartitionCounts,
    /// The periods with a partition that should be built.
    pub(crate) to_start: SortedSet<PartitionNo>,
    /// The periods with a partition that is ready, and for which the state does not say since when.
    pub(crate) to_record: SortedSet<PartitionNo>,
    /// Those of `to_start` with a partition that has been built before.
    pub(crate) to_refresh: SortedSet<PartitionNo>,
    /// The periods with a problem other than staleness that has not been alerted.
    pub(crate) to_alert: SortedSet<PartitionNo>,
    /// The periods with a stale partition that has not been alerted. These can wait for long.
    pub(crate) to_alert_as_stale: SortedSet<PartitionNo>,
    /// The periods with a partition that is done, and still recorded as alerted for being stale.
    pub(crate) no_longer_stale: SortedSet<PartitionNo>,
    /// The first period that has not ended, if the state has observations from there on.
    pub(crate) to_retract: Option<PartitionNo>,
}

#[derive(Debug, Default)]
struct PeriodSummary {
    counts: PartitionCounts,
    expires: Option<WallTime>,
}

impl Summary {
    /// Evaluates all periods that are expected, and the historical ones that anything has touched.
    pub fn new(rules: &Rules<'_>) -> Self {
        let current = rules.calendar.containing(rules.now);
        let first = rules
            .pipeline
            .expectations
            .first_period()
            .unwrap_or(current);
        let mut summary = Summary {
            current: first,
            current_end: rules.end(first),
            ..Summary::default()
        };

        let mut touched = rules
            .pipeline
            .observations
            .added_since(&Observations::default());
        touched.extend(recorded_periods(rules.pipeline));
        for upstream in &rules.upstreams {
            if let Some(pipeline) = upstream.pipeline {
                touched.extend(rules.periods_that_need(upstream, &recorded_periods(pipeline)));
            }
        }
        summary.update(rules, touched);
        summary
    }

    /// Whether an update has work to do even if no record has changed.
    pub fn is_outdated(&self, now: WallTime) -> bool {
        let has_expired = self.timers.first().is_some_and(|(time, _)| *time <= now);
        has_expired || self.current_end <= now || !self.deferred.is_empty()
    }

    pub fn unfinished_periods(&self) -> impl Iterator<Item = PartitionNo> {
        self.unfinished.keys().copied()
    }

    /// The unfinished periods before `end`, and then the finished ones, each with the latest first.
    pub fn periods_before(&self, end: PartitionNo) -> impl Iterator<Item = PartitionNo> {
        let unfinished = self.unfinished.range(..end).rev().map(|(number, _)| number);
        let finished = self.finished.range(..end).rev().map(|(number, _)| number);
        unfinished.chain(finished).copied()
    }

    /// Divides the periods that have ended into at most `limit` spans. This evaluates no partition,
    /// and skips the historical periods, of which there can be millions.
    pub fn spans(&self, rules: &Rules<'_>, limit: u32) -> Vec<PartitionSpan> {
        let mut first = rules.calendar.partitioning().first;
        let length = self.current.0.abs_diff(first.0).div_ceil(limit) as i32;
        let mut spans = Vec::new();
        while first < self.current {
            let end = first.plus(length).min(self.current);
            spans.push(self.span(rules, first..=end.previous()));
            first = end;
        }
        spans
    }

    fn span(&self, rules: &Rules<'_>, periods: RangeInclusive<PartitionNo>) -> PartitionSpan {
        let sum = |counts: &SortedMap<PartitionNo, u32>| -> u32 {
            counts.range(periods.clone()).map(|(_, count)| count).sum()
        };
        let mut counts = PartitionCounts {
            done: sum(&self.finished),
            ..PartitionCounts::default()
        };
        for (_, period) in self.unfinished.range(periods.clone()) {
            counts = counts.combine(period.counts, u32::saturating_add);
        }
        let length = periods.end().0 - periods.start().0 + 1;
        let required = rules.pipeline.required_count(&periods);
        let total = required.saturating_add(sum(&self.not_required));
        counts.history = total.saturating_sub(counts.done + counts.unfinished());

        let unfinished = self.unfinished.range(periods.clone());
        let worst = match unfinished.max_by_key(|(_, period)| period.counts.urgency()) {
            Some((number, _)) => *number,
            None => periods.start().plus(length / 2),
        };
        PartitionSpan {
            periods,
            counts,
            worst,
        }
    }

    /// Evaluates these periods again, and those whose time has come, as far as the budget allows.
    pub fn update(&mut self, rules: &Rules<'_>, mut numbers: SortedSet<PartitionNo>) {
        let current = rules.calendar.containing(rules.now);
        numbers.extend(PartitionNo::each(self.current..=current.previous()));
        self.current = current;
        self.current_end = rules.end(current);
        let expired = self
            .timers
            .iter()
            .take_while(|(time, _)| *time <= rules.now);
        numbers.extend(expired.map(|(_, number)| *number));

        // The margin keeps a new leader whose clock is slightly behind from repeating an alert.
        let unended = rules.calendar.containing(rules.now.plus(ON_TIME));
        let is_premature = rules.pipeline.observations.last_period() >= Some(unended);
        self.to_retract = is_premature.then_some(unended);

        let first = rules.calendar.partitioning().first.min(current);
        for number in numbers.range(first..current) {
            self.remove_work(*number);
            self.deferred.insert(*number);
        }
        // The newest first, so that a backfill of history does not delay today's runs and alerts.
        while !rules.is_budget_spent()
            && let Some(number) = self.deferred.pop_last()
        {
            self.remove_counts(number);
            self.add(rules, number);
        }

        let required = rules.pipeline.required_count(&(first..=current.previous()));
        let total = required.saturating_add(self.not_required_total);
        self.counts.history = total.saturating_sub(self.counts.done + self.counts.unfinished());
    }

    fn remove_counts(&mut self, number: PartitionNo) {
        self.counts.done -= self.finished.remove(&number).unwrap_or(0);
        self.not_required_total -= self.not_required.remove(&number).unwrap_or(0);
        if let Some(period) = self.unfinished.remove(&number) {
            self.counts = self.counts.combine(period.counts, u32::saturating_sub);
            if let Some(time) = period.expires {
                self.timers.remove(&(time, number));
            }
        }
    }

    fn remove_work(&mut self, number: PartitionNo) {
        self.to_start.remove(&number);
        self.to_record.remove(&number);
        self.to_refresh.remove(&number);
        self.to_alert.remove(&number);
        self.to_alert_as_stale.remove(&number);
        self.no_longer_stale.remove(&number);
    }

    fn add(&mut self, rules: &Rules<'_>, number: PartitionNo) {
        let mut period = PeriodSummary::default();
        let mut is_finished = true;
        for (id, status) in rules.statuses_of(number) {
            if !rules.pipeline.is_required(&id) {
                if status.state == PartitionState::Missing(MissingReason::History) {
                    continue;
                }
                *self.not_required.entry(number).or_default() += 1;
                self.not_required_total += 1;
            }
            is_finished &= status.state == PartitionState::Done;
            period.counts.count(&status);
            period.expires = period.expires.into_iter().chain(status.expires).min();
            if status.start.is_some() {
                self.to_start.insert(number);
                if rules.pipeline.is_built(&id) {
                    self.to_refresh.insert(number);
                }
            }
            if rules.unrecorded_ready_time(&id, &status).is_some() {
                self.to_record.insert(number);
            }
            for problem in rules.new_problems(&id, &status) {
                if problem.is_staleness() {
                    self.to_alert_as_stale.insert(number);
                } else {
                    self.to_alert.insert(number);
                }
            }
            if rules.is_no_longer_stale(&id, &status) {
                self.no_longer_stale.insert(number);
            }
        }

        self.counts = self.counts.combine(period.counts, u32::saturating_add);
        if period.counts == PartitionCounts::default() {
            return;
        }
        if is_finished {
            self.finished.insert(number, period.counts.done);
        } else {
            self.timers
                .extend(period.expires.map(|time| (time, number)));
            self.unfinished.insert(number, period);
        }
    }
}

impl Rules<'_> {
    /// The status of each key in one period.
    pub(super) fn statuses_of(
        &self,
        number: PartitionNo,
    ) -> impl Iterator<Item = (PartitionId, PartitionStatus)> {
        let keys = self.pipeline.known_keys().into_iter();
        let ids = keys.map(move |key| PartitionId { number, key });
        ids.filter(|id| self.pipeline.can_build(id)).map(move |id| {
            let status = self.status(&id);
            (id, status)
        })
    }

    /// The periods of this pipeline that depend on any of these upstream periods.
    pub(super) fn periods_that_need(
        &self,
        upstream: &Upstream<'_>,
        numbers: &SortedSet<PartitionNo>,
    ) -> Vec<PartitionNo> {
        let Some(calendar) = &upstream.calendar else {
            return Vec::new();
        };
        let mut periods: Vec<PartitionNo> = Vec::new();
        for number in numbers {
            let range = upstream
                .mapping
                .dependant_periods(&self.calendar, calendar, *number);
            // The ranges ascend, and with a window each one overlaps most of the previous one.
            let first = periods
                .last()
                .map_or(*range.start(), |last| last.next().max(*range.start()));
            periods.extend(PartitionNo::each(first..=*range.end()));
        }
        periods
    }

    pub(super) fn unrecorded_ready_time(
        &self,
        id: &PartitionId,
        status: &PartitionStatus,
    ) -> Option<WallTime> {
        let is_recorded = self.pipeline.observations.ready_since(id).is_some();
        match status.state {
            PartitionState::Ready { since } if !is_recorded => Some(since),
            _ => None,
        }
    }

    pub(super) fn is_no_longer_stale(&self, id: &PartitionId, status: &PartitionStatus) -> bool {
        let observations = &self.pipeline.observations;
        status.state == PartitionState::Done
            && observations.was_alerted(PartitionProblem::Stale, id)
    }

    /// The problems of a partition that have not been alerted.
    pub(super) fn new_problems(
        &self,
        id: &PartitionId,
        status: &PartitionStatus,
    ) -> impl Iterator<Item = PartitionProblem> {
        let observations = &self.pipeline.observations;
        PartitionProblem::ALL
            .into_iter()
            .filter(move |problem| status.has(*problem) && !observations.was_alerted(*problem, id))
    }
}
