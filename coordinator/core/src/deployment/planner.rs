//! The leader's part: reading the clock and the calendar, and turning due runs into submissions.
//!
//! The queries run on the thread of the state, so they only copy what is needed into a
//! [`TriggerWork`] or a [`Launch`]. Schedules and calendars are then evaluated on that copy.

use std::collections::BTreeSet;
use std::sync::Arc;

use dagmar_common::context::RunDeployment;
use dagmar_common::error::Error;
use dagmar_common::graph::{Graph, OBJECT_PARAMETER, PipelineSettings};
use dagmar_common::ids::{Digest, RunId};
use dagmar_common::logical_time;
use dagmar_common::namespace::Namespace;
use dagmar_common::record::Submission;
use dagmar_common::schedule::Schedule;
use dagmar_common::time::{Span, WallTime};
use dagmar_common::value::Value;

use super::{
    DeployedPipeline, DueRun, MissedTimes, PipelineChange, ScheduleTick, UnassignedSuccess,
};
use crate::command::Command;
use crate::query::NamespaceView;

/// A delay, or a difference between two clocks, that needs no reaction.
pub const ON_TIME: Span = Span::from_secs(60);
/// Without `catch_up`, the latest missed time still gets its run within this window.
const DEFAULT_WINDOW: Span = Span::from_secs(24 * 3_600);
/// The most scheduled times in one command, and the most missed ones that are counted.
const TIMES_MAX: usize = 1_000;
/// The most launches of one pipeline that a query returns, so that the others get their turn.
const LAUNCHES_MAX: usize = 32;

/// A pipeline whose triggers need the clock or the calendar.
#[derive(Clone, Debug)]
pub struct TriggerWork {
    namespace: Namespace,
    pub name: Arc<str>,
    version: u32,
    settings: PipelineSettings,
    /// None unless the schedule needs attention.
    next_time: Option<WallTime>,
    handled_until: WallTime,
    resumed_at: WallTime,
    unassigned: Vec<UnassignedSuccess>,
}

/// A due run that may start now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Launch {
    pub name: Arc<str>,
    pub version: u32,
    pub template: Digest,
    pub due: DueRun,
    /// For a backfill of steps: the run in which they run again, and their dot paths.
    pub retry: Option<(RunId, Vec<String>)>,
    pub backfill_author: Option<String>,
}

impl NamespaceView<'_> {
    /// The pipelines with scheduled times up to `now`, or with unassigned successes.
    ///
    /// `may_be_ahead` adds those whose schedule was handled by a clock that was ahead. That needs a
    /// scan, so ask for it only in a new term and after the clock was set back.
    pub fn trigger_work(self, now: WallTime, may_be_ahead: bool) -> Vec<TriggerWork> {
        let all = self.deployments();
        let mut names: BTreeSet<_> = all.scheduled_until(now).chain(all.with_work()).collect();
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
        });
        if next_time.is_none() && pipeline.unassigned.is_empty() {
            return None;
        }

        Some(TriggerWork {
            namespace: self.name().clone(),
            name: name.clone(),
            version: pipeline.current,
            settings: pipeline.settings.clone(),
            next_time,
            handled_until: pipeline.handled_until,
            resumed_at: pipeline.resumed_at,
            unassigned: pipeline
                .unassigned
                .iter()
                .take(TIMES_MAX)
                .cloned()
                .collect(),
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
                due: due.clone(),
                retry: pipeline.steps_to_retry(due),
                backfill_author: pipeline.backfill_author(due),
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

    fn steps_to_retry(&self, due: &DueRun) -> Option<(RunId, Vec<String>)> {
        let steps = &self.backfills.get(&due.backfill?)?.plan.steps;
        if steps.is_empty() {
            return None;
        }
        let run = self.latest_run(due.partition?)?;
        Some((run.id.clone(), steps.clone()))
    }

    fn backfill_author(&self, due: &DueRun) -> Option<String> {
        let backfill = self.backfills.get(&due.backfill?)?;
        Some(backfill.plan.author.clone())
    }
}

impl TriggerWork {
    /// Fails only if this build lacks a time zone that the pipeline was deployed with.
    pub fn commands(&self, now: WallTime) -> Result<Vec<Command>, Error> {
        let calendar = self.settings.calendar()?;
        let partition = |time| {
            calendar
                .as_ref()
                .map(|calendar| calendar.last_complete(time))
        };

        let mut changes = Vec::new();
        for success in &self.unassigned {
            if let Some(partition) = partition(success.time) {
                changes.push(PipelineChange::Assign {
                    success: success.id,
                    partition,
                });
            }
        }
        if let (Some(schedule), Some(first)) = (self.settings.cluster_schedule()?, self.next_time) {
            let mut tick = if first <= self.handled_until.min(now) {
                self.delayed_tick(&schedule, first, now)
            } else {
                self.tick(&schedule, first, now)
            };
            // Both kinds of tick leave the partitions of their times open.
            for (time, number) in tick.times.iter_mut() {
                *number = partition(*time);
            }
            changes.push(PipelineChange::Tick(tick));
        }

        Ok(changes
            .into_iter()
            .map(|change| change.into_command(self.namespace.clone(), self.name.clone()))
            .collect())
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
        let times = due.take(TIMES_MAX).map(|time| (time, None)).collect();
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
        let catch_up = self
            .settings
            .triggers
            .schedule
            .as_ref()
            .and_then(|schedule| schedule.catch_up);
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
            times: times.into_iter().map(|time| (time, None)).collect(),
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

impl Launch {
    /// Turns the version's template, whose graph is `graph`, into the submission of this run. The
    /// template's id stays for a run that has neither a partition nor a scheduled time.
    pub fn prepare(
        &self,
        submission: &mut Submission,
        graph: &Graph,
        now: WallTime,
    ) -> Result<(), Error> {
        let DueRun {
            ticket,
            trigger,
            partition,
            met,
            backfill,
        } = self.due.clone();

        let mut partition_suffix = None;
        match (graph.settings.calendar()?.zip(partition), met.object.url()) {
            (Some((calendar, number)), _) => {
                set_parameter(
                    submission,
                    &calendar.partitioning().name,
                    &calendar.key(number),
                );
                partition_suffix = Some(calendar.short_key(number));
            }
            (None, Some(url)) => {
                set_parameter(submission, OBJECT_PARAMETER, url);
                submission
                    .context
                    .explicit_parameters
                    .push(OBJECT_PARAMETER.to_owned());
            }
            (None, None) => {}
        }

        let schedule = graph.settings.cluster_schedule()?.zip(met.scheduled_time);
        let time_suffix = schedule.map(|(schedule, time)| schedule.format_time(time));
        if let Some(suffix) = partition_suffix.or(time_suffix) {
            submission.run = RunId::new(&format!("{}-{suffix}", self.name));
        }

        submission.is_id_generated = true;
        let context = &mut submission.context;
        context
            .other_initiators
            .extend(self.backfill_author.clone());
        context.scheduled_time = met.scheduled_time;
        context.deployment = Some(RunDeployment {
            pipeline: self.name.to_string(),
            version: self.version,
            trigger: trigger.into(),
            upstream_runs: met.successes.values().map(RunId::to_string).collect(),
            object: met.object.url().map(str::to_owned),
            object_id: met.object.id().map(|id| id.to_string()),
            backfill,
            ticket: Some(ticket),
            ..RunDeployment::default()
        });
        logical_time::bind(graph, &mut submission.parameters, context, now)
    }
}

fn set_parameter(submission: &mut Submission, name: &str, text: &str) {
    submission.parameters.retain(|(other, _)| **other != *name);
    submission.parameters.push((name.into(), Value::text(text)));
}
