//! Translates between the terms of the model and those of the engine. It contains no rules.

use dagmar_automation::reconciler::{MissingReason, PartitionState, PartitionStatus};
use dagmar_run_log::alert::PartitionProblem;
use dagmar_types::collections::SortedMap;
use dagmar_types::graph::{ObjectTrigger, PipelineSettings, ScheduleTrigger, Triggers};
use dagmar_types::partition::{
    Calendar, Dependency, KeyDimension, Mapping, PartitionId, PartitionKey, PartitionNo,
    Partitioning, Period,
};
use dagmar_types::time::{Span, WallTime};

use super::calendar::{Cron, DAY, HOUR, Interval, MINUTE, Time, Zone};
use super::definition::{Definition, Name, Partition, Upstream};
use super::model::{Alert, Status, Verdict};

/// The model's time 0, which is 20,020 days after the start of 1970.
const ORIGIN: WallTime = WallTime(20_020 * DAY);
pub const PERIOD_PARAMETER: &str = "period";
pub const KEY_PARAMETER: &str = "customer";
pub const KEYS: [Name; 2] = ["acme", "bolt"];
pub const OBJECTS_URL: &str = "s3://inbox/";

pub fn wall_time(time: Time) -> WallTime {
    WallTime(ORIGIN.0 + time)
}

pub fn model_time(time: WallTime) -> Time {
    time.0 - ORIGIN.0
}

pub fn settings(definition: &Definition) -> PipelineSettings {
    let span = |length: Time| Span(length.unsigned_abs());
    let mut success: Vec<_> = definition.upstream.iter().map(dependency).collect();
    success.sort();
    let referenced = if definition.reads_upstream_results {
        success.clone()
    } else {
        Vec::new()
    };
    let objects = definition.needs_object.then(|| ObjectTrigger {
        url: OBJECTS_URL.into(),
        poll_interval: span(MINUTE),
    });
    PipelineSettings {
        partition: partitioning(definition),
        triggers: Triggers {
            schedule: definition.schedule.map(schedule),
            success,
            objects,
            catch_up: definition.catch_up.map(span),
        },
        max_runs: definition.max_runs,
        deadline: definition.deadline.map(span),
        refresh: definition.refresh.map(span),
        referenced,
        ..PipelineSettings::default()
    }
}

fn partitioning(definition: &Definition) -> Option<Partitioning> {
    let periods = definition.periods?;
    let period = match periods.length {
        DAY => Period::Day,
        length => Period::parse(&format!("{}h", length / HOUR)).expect("it divides a day"),
    };
    let dimension = (!definition.keys.is_empty()).then(|| KeyDimension {
        name: KEY_PARAMETER.into(),
        keys: definition.keys.iter().copied().map(key).collect(),
        starts: SortedMap::new(),
    });
    let mut partitioning = Partitioning {
        name: PERIOD_PARAMETER.into(),
        period,
        first: PartitionNo(0),
        time_zone: zone_name(periods.zone).into(),
        max_per_run: definition.max_per_run,
        dimension,
    };
    let calendar = Calendar::new(&partitioning).expect("the zone exists");
    let first = calendar.containing(wall_time(definition.from));
    let start = definition
        .key_from
        .map(|(name, from)| (key(name), calendar.containing(wall_time(from))));
    partitioning.first = first;
    if let Some(dimension) = &mut partitioning.dimension {
        dimension.starts.extend(start);
    }
    Some(partitioning)
}

fn dependency(upstream: &Upstream) -> Dependency {
    Dependency {
        pipeline: upstream.pipeline.into(),
        mapping: Mapping {
            offset: upstream.offset,
            window: upstream.window.unsigned_abs(),
        },
    }
}

fn schedule(cron: Cron) -> ScheduleTrigger {
    let hour = cron.time_of_day / HOUR;
    let minute = cron.time_of_day % HOUR / MINUTE;
    let days = if cron.skips_weekends { "1-5" } else { "*" };
    ScheduleTrigger {
        cron: format!("{minute} {hour} * * {days}"),
        time_zone: Some(zone_name(cron.zone).into()),
    }
}

fn zone_name(zone: Zone) -> &'static str {
    match zone {
        Zone::Utc => "UTC",
        Zone::Oslo => "Europe/Oslo",
    }
}

pub fn key(name: Name) -> PartitionKey {
    PartitionKey::new(name).expect("the key is valid")
}

pub fn partition_id(calendar: &Calendar<'_>, partition: Partition) -> PartitionId {
    PartitionId {
        number: calendar.containing(wall_time(partition.period.start)),
        key: partition.key.map(key),
    }
}

/// The period comes from the engine's calendar, so an error there gives a partition that the model
/// does not have.
pub fn partition(definition: &Definition, id: &PartitionId) -> Partition {
    let partitioning = partitioning(definition).expect("it has partitions");
    let calendar = Calendar::new(&partitioning).expect("the zone exists");
    let start_of = |number| model_time(calendar.start_time(number).expect("it is recent"));
    Partition {
        pipeline: definition.name,
        period: Interval {
            start: start_of(id.number),
            end: start_of(id.number.next()),
        },
        key: KEYS.into_iter().find(|name| Some(key(name)) == id.key),
    }
}

pub fn verdict(status: &PartitionStatus) -> Verdict {
    Verdict {
        status: match status.state {
            PartitionState::Waiting(_) => Status::Waiting,
            PartitionState::Ready { since } => Status::Ready(model_time(since)),
            PartitionState::Missing(MissingReason::History) => Status::History,
            PartitionState::Missing(MissingReason::CatchUp) => Status::Missing,
            PartitionState::Missing(MissingReason::NoTrigger) => Status::Manual,
            PartitionState::Running => Status::Running,
            PartitionState::Done => Status::Done,
            PartitionState::Failed => Status::Failed,
            PartitionState::Stale(_) => Status::Stale,
        },
        is_late: status.is_late,
        should_start: status.start.is_some().into(),
    }
}

pub fn alert(problem: PartitionProblem) -> Alert {
    match problem {
        PartitionProblem::Late => Alert::Late,
        PartitionProblem::Missed => Alert::Missing,
        PartitionProblem::Stuck => Alert::WaitsForHistory,
        PartitionProblem::Stale | PartitionProblem::RefreshBlocked => Alert::Stale,
    }
}
