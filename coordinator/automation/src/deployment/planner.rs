//! The leader's part for pipelines without partitions: finding scheduled times and due runs.
//!
//! The queries run on the thread of the state, so they only copy what is needed into a
//! [`TriggerWork`] or a [`Launch`]. Schedules are then evaluated on that copy. For pipelines with
//! partitions, see [`crate::reconciler`].

use std::sync::Arc;

use dagmar_types::collections::SortedSet;
use dagmar_types::error::Error;
use dagmar_types::graph::PipelineSettings;
use dagmar_types::namespace::Namespace;
use dagmar_types::schedule::Schedule;
use dagmar_types::time::{Span, WallTime};

use super::launch::{LAUNCHES_MAX, Launch, LaunchTarget};
use super::{DeployedPipeline, MissedTimes, PipelineChange, ScheduleTick};
use crate::command::AutomationCommand;
use crate::state::AutomationView;

/// A delay, or a difference between two clocks, that needs no reaction.
pub const ON_TIME: Span = Span::from_secs(60);
/// Without `catch_up`, the latest missed time still gets its run within this window.
const DEFAULT_WINDOW: Span = Span::from_secs(24 * 3_600);
/// The most scheduled times in one command, and the most missed ones that are counted.
const TIMES_MAX: usize = 1_000;

/// A pipeline whose schedule needs attention.
#[derive(Clone, Debug)]
pub struct TriggerWork {
    namespace: Namespace,
    pub name: Arc<str>,
    version: u32,
    settings: PipelineSettings,
    next_time: WallTime,
    handled_until: WallTime,
    resumed_at: WallTime,
}

impl AutomationView<'_> {
    /// The pipelines with scheduled times up to `now`.
    ///
    /// `may_be_ahead` adds those whose schedule was handled by a clock that was ahead. That needs a
    /// scan, so ask for it only in a new term and after the clock was set back.
    pub fn trigger_work(self, now: WallTime, may_be_ahead: bool) -> Vec<TriggerWork> {
        let all = self.deployments();
        let mut names: SortedSet<_> = all.scheduled_until(now).collect();
        if may_be_ahead {
            for (name, pipeline) in all.iter() {
                if pipeline.was_handled_ahead_of(now) {
                    names.insert(name);
                }
            }
        }
        names
            .into_iter()
            .filter_map(|name| self.trigger_work_of(name, now))
            .collect()
    }

    fn trigger_work_of(self, name: &Arc<str>, now: WallTime) -> Option<TriggerWork> {
        let pipeline = self.deployments().get(name)?;
        let next_time = pipeline.next_time.filter(|time| {
            // An earlier tick has seen this time, but had no room for its run. Until there is room,
            // another tick would change nothing.
            let awaits_room = *time <= pipeline.handled_until && self.trigger_room(name) == 0;
            let is_due = *time <= now && pipeline.paused_by.is_none() && !awaits_room;
            is_due || pipeline.was_handled_ahead_of(now)
        })?;

        Some(TriggerWork {
            namespace: self.name().clone(),
            name: name.clone(),
            version: pipeline.current,
            settings: pipeline.settings.clone(),
            next_time,
            handled_until: pipeline.handled_until,
            resumed_at: pipeline.resumed_at,
        })
    }

    /// The due runs that may start now. Those of one pipeline are adjacent and in order.
    pub fn launches(self) -> Vec<Launch> {
        // Triggers still fire during maintenance, so that none of their events is missed.
        if self.is_in_maintenance() {
            return Vec::new();
        }

        let mut launches = Vec::new();
        for name in self.deployments().with_work() {
            let Some(pipeline) = self.deployments().get(name) else {
                continue;
            };
            launches.extend(pipeline.startable().take(LAUNCHES_MAX).map(|due| Launch {
                name: name.clone(),
                version: pipeline.current,
                template: pipeline.current_version().template,
                target: LaunchTarget::Due(due.clone()),
            }));
        }
        launches
    }
}

impl DeployedPipeline {
    /// Whether the schedule was last handled by a clock that was ahead of this one.
    fn was_handled_ahead_of(&self, now: WallTime) -> bool {
        self.handled_until.since(now) > ON_TIME
    }
}

impl TriggerWork {
    /// Fails only if this build lacks a time zone that the pipeline was deployed with.
    pub fn commands(&self, now: WallTime) -> Result<Vec<AutomationCommand>, Error> {
        let Some(schedule) = self.settings.cluster_schedule()? else {
            return Ok(Vec::new());
        };
        let tick = if self.next_time <= self.handled_until.min(now) {
            self.delayed_tick(&schedule, self.next_time, now)
        } else {
            self.tick(&schedule, self.next_time, now)
        };
        let change = PipelineChange::Tick(tick);
        Ok(vec![
            change.into_command(self.namespace.clone(), self.name.clone()),
        ])
    }

    /// Continues a schedule that stopped at `first` for lack of room for due runs. Its times were
    /// not missed, so each gets its run however old it is, unless a pause has skipped it.
    fn delayed_tick(&self, schedule: &Schedule, first: WallTime, now: WallTime) -> ScheduleTick {
        let was_paused = self.resumed_at > self.handled_until;
        let until = if was_paused {
            self.handled_until.min(now)
        } else {
            now
        };

        let mut upcoming = schedule.times_after(just_before(first)).peekable();
        let due = std::iter::from_fn(|| upcoming.next_if(|time| *time <= until));
        let times = due.take(TIMES_MAX).collect();
        ScheduleTick {
            version: self.version,
            previous_next_time: Some(first),
            times,
            missed: None,
            until,
            next_time: upcoming.next(),
        }
    }

    /// Handles the scheduled times from `first` up to `now`. With `catch_up`, every time within
    /// that window gets a run. Without it, only the latest time does.
    fn tick(&self, schedule: &Schedule, first: WallTime, now: WallTime) -> ScheduleTick {
        let catch_up = self.settings.triggers.catch_up;
        let window = catch_up.unwrap_or(DEFAULT_WINDOW).max(ON_TIME);
        let oldest = first.max(now.minus(window));
        // If a clock was ahead, `first` is in the future, and the schedule goes back to `now`.
        let mut upcoming = schedule
            .times_after(just_before(oldest).min(now))
            .peekable();
        let due = std::iter::from_fn(|| upcoming.next_if(|time| *time <= now));
        let times: Vec<WallTime> = match catch_up {
            Some(_) => due.take(TIMES_MAX).collect(),
            None => due.last().into_iter().collect(),
        };
        let missed_until = times.first().copied().unwrap_or(now);

        ScheduleTick {
            version: self.version,
            previous_next_time: Some(first),
            times,
            missed: self.missed_times(schedule, first, missed_until),
            until: now,
            next_time: upcoming.next(),
        }
    }

    /// The scheduled times in `first..end`, except for those that a pause has skipped.
    fn missed_times(
        &self,
        schedule: &Schedule,
        first: WallTime,
        end: WallTime,
    ) -> Option<MissedTimes> {
        if first >= end {
            return None;
        }
        let missed: Vec<WallTime> = schedule
            .times_after(just_before(first).max(self.resumed_at))
            .take_while(|time| *time < end)
            .take(TIMES_MAX)
            .collect();
        Some(MissedTimes {
            first: *missed.first()?,
            count: missed.len() as u32,
        })
    }
}

/// One microsecond before `time`, so that `Schedule::times_after` includes `time` itself.
fn just_before(time: WallTime) -> WallTime {
    time.minus(Span(1))
}
