//! The settings of a pipeline as a whole: its partitions, triggers, limits and alerts.
//!
//! The replicated state machine decodes graphs, and must not depend on a host's libraries or time
//! zone database. So cron expressions and time zones are plain text here, and
//! [`PipelineSettings::validate`] checks them separately.

use bincode::{Decode, Encode};

use super::decode_error::{DecodeError, malformed};
use super::wire;
use crate::collections::SortedMap;
use crate::error::{Code, Error, sanitize};
use crate::ids::{PIPELINE_NAME_RULE, is_pipeline_name};
use crate::limits::{PARTITION_KEYS_MAX, RANGE_INPUTS_MAX, RANGE_PERIODS_MAX, TIME_LIMIT_MAX};
use crate::partition::{
    Calendar, Dependency, KeyDimension, Mapping, PartitionKey, PartitionNo, Partitioning, Period,
};
use crate::schedule::Schedule;
use crate::time::Span;

/// The parameter in which a run without a partition gets the URL of the object that started it.
pub const OBJECT_PARAMETER: &str = "object";
/// The parameter that gets the scheduled time of a run, if the pipeline declares it.
pub const SCHEDULED_TIME_PARAMETER: &str = "scheduled_time";
/// The most upstream pipelines, and the most alert rules, of one pipeline.
pub const SETTINGS_ENTRIES_MAX: usize = 64;
const SETTINGS_BYTES_MAX: usize = 64 << 10;

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct PipelineSettings {
    pub partition: Option<Partitioning>,
    pub triggers: Triggers,
    /// The most runs of the deployed pipeline that are active at once. Others are queued.
    pub max_runs: Option<u32>,
    /// How long after its scheduled time, or else its start, an unfinished run is late.
    pub deadline: Option<Span>,
    pub notify: Vec<AlertRule>,
    /// Stale partitions that ended within this window are rebuilt automatically.
    pub refresh: Option<Span>,
    /// The partitions whose results the parameters refer to. Sorted, without duplicates.
    pub referenced: Vec<Dependency>,
}

/// `on`: what starts the runs of a deployed pipeline.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Triggers {
    pub schedule: Option<ScheduleTrigger>,
    /// The pipelines that must all succeed. Sorted, without duplicates.
    pub success: Vec<Dependency>,
    pub objects: Option<ObjectTrigger>,
    /// For how long a partition, or a scheduled time that was missed, still gets its run.
    pub catch_up: Option<Span>,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ScheduleTrigger {
    pub cron: String,
    /// An IANA name. See [`PipelineSettings::schedule`] for the default.
    pub time_zone: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ObjectTrigger {
    /// A bucket prefix. It may contain `${name}` of the period once, and that of the key once.
    pub url: String,
    pub poll_interval: Span,
}

/// One entry of `notify`.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct AlertRule {
    /// Sorted, without duplicates.
    pub events: Vec<AlertEvent>,
    /// The name of a notifier that the operator has defined.
    pub notifier: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum AlertEvent {
    Failure = 1,
    Recovery = 2,
    Late = 3,
    Missed = 4,
    Approval = 5,
    Success = 6,
    Stale = 7,
}

impl AlertEvent {
    pub const ALL: [AlertEvent; 7] = [
        Self::Failure,
        Self::Recovery,
        Self::Late,
        Self::Missed,
        Self::Approval,
        Self::Success,
        Self::Stale,
    ];

    /// The keyword in pipeline files.
    pub fn as_str(self) -> &'static str {
        match self {
            AlertEvent::Failure => "failure",
            AlertEvent::Recovery => "recovery",
            AlertEvent::Late => "late",
            AlertEvent::Missed => "missed",
            AlertEvent::Approval => "approval",
            AlertEvent::Success => "success",
            AlertEvent::Stale => "stale",
        }
    }
}

impl Triggers {
    pub fn is_empty(&self) -> bool {
        *self == Triggers::default()
    }
}

impl PipelineSettings {
    /// Whether the URL of `on.objects` has a placeholder for the key of a partition.
    pub fn has_objects_by_key(&self) -> bool {
        let key = self
            .partition
            .as_ref()
            .and_then(Partitioning::key_parameter);
        key.zip(self.triggers.objects.as_ref())
            .is_some_and(|(key, objects)| objects.url.contains(&format!("${{{key}}}")))
    }

    pub fn is_empty(&self) -> bool {
        *self == PipelineSettings::default()
    }

    pub fn period(&self) -> Option<Period> {
        self.partition.as_ref().map(|partition| partition.period)
    }

    /// The parameter that holds the key of the partition, if the pipeline lists keys.
    pub fn key_parameter(&self) -> Option<&str> {
        self.partition.as_ref()?.key_parameter()
    }

    /// Everything that a run waits for: the entries of `on.success`, and the partitions that the
    /// parameters refer to. A pipeline occurs once for each of its different mappings.
    pub fn dependencies(&self) -> impl Iterator<Item = &Dependency> + Clone {
        let success = &self.triggers.success;
        let referenced = self.referenced.iter();
        let others = referenced.filter(move |dependency| !success.contains(dependency));
        success.iter().chain(others)
    }

    /// How many consecutive periods one run may build.
    pub fn periods_per_run(&self) -> usize {
        let declared = self.partition.as_ref().map_or(1, |own| own.max_per_run);
        let recordable = RANGE_INPUTS_MAX / self.dependencies().count().max(1);
        recordable.min(declared as usize)
    }

    /// Whether `logical_time::bind` gives this parameter a value. It does not choose a key.
    pub fn binds(&self, parameter: &str) -> bool {
        if let Some(partitioning) = &self.partition {
            let names = partitioning.parameter_names();
            if names.iter().any(|name| name == parameter) {
                return true;
            }
        }
        self.triggers.schedule.is_some() && parameter == SCHEDULED_TIME_PARAMETER
    }

    /// The schedule. Its time zone defaults to that of the partition.
    pub fn schedule(&self) -> Result<Option<Schedule>, Error> {
        let Some(trigger) = &self.triggers.schedule else {
            return Ok(None);
        };
        let partition_zone = self
            .partition
            .as_ref()
            .map(|partitioning| &partitioning.time_zone);
        let time_zone = trigger.time_zone.as_ref().or(partition_zone);
        Ok(Some(Schedule::new(&trigger.cron, time_zone.cloned())?))
    }

    /// The schedule on a cluster. It defaults to UTC, as the time zones of coordinators may differ.
    pub fn cluster_schedule(&self) -> Result<Option<Schedule>, Error> {
        let Some(mut schedule) = self.schedule()? else {
            return Ok(None);
        };
        schedule.time_zone.get_or_insert_with(|| "UTC".to_owned());
        Ok(Some(schedule))
    }

    pub fn calendar(&self) -> Result<Option<Calendar<'_>>, Error> {
        self.partition.as_ref().map(Calendar::new).transpose()
    }

    /// Checks what decoding does not: the cron expression, the time zones, and the names of
    /// upstream pipelines.
    pub fn validate(&self) -> Result<(), Error> {
        self.schedule()?;
        self.calendar()?;
        for dependency in self.dependencies() {
            let name = &dependency.pipeline;
            if !is_pipeline_name(name) {
                let message = format!("invalid pipeline name `{}`", sanitize(name));
                return Err(Error::new(Code::BadGraph, message).with_help(PIPELINE_NAME_RULE));
            }
        }
        Ok(())
    }

    pub(super) fn to_wire(&self) -> Option<wire::PipelineSettings> {
        if self.is_empty() {
            return None;
        }
        let Triggers {
            schedule,
            success,
            objects,
            catch_up,
        } = self.triggers.clone();

        let schedule = schedule.map(|trigger| wire::ScheduleTrigger {
            cron: trigger.cron,
            time_zone: trigger.time_zone,
        });

        Some(wire::PipelineSettings {
            partition: self.partition.as_ref().map(partitioning_to_wire),
            schedule,
            catch_up_micros: catch_up.map(|span| span.0),
            success: success.iter().map(dependency_to_wire).collect(),
            referenced: self.referenced.iter().map(dependency_to_wire).collect(),
            refresh_micros: self.refresh.map(|span| span.0),
            objects: objects.map(|trigger| wire::ObjectTrigger {
                url: trigger.url,
                poll_interval_micros: trigger.poll_interval.0,
            }),
            max_runs: self.max_runs,
            deadline_micros: self.deadline.map(|span| span.0),
            notify: self.notify.iter().map(rule_to_wire).collect(),
        })
    }

    pub(super) fn from_wire(message: wire::PipelineSettings) -> Result<Self, DecodeError> {
        let longest_list = message
            .success
            .len()
            .max(message.referenced.len())
            .max(message.notify.len());
        let bytes = prost::Message::encoded_len(&message);
        if bytes > SETTINGS_BYTES_MAX || longest_list > SETTINGS_ENTRIES_MAX {
            return Err(malformed("the settings of the pipeline are too large"));
        }
        let original = message.clone();

        let success = message.success.into_iter().map(dependency_from_wire);
        let referenced = message.referenced.into_iter().map(dependency_from_wire);

        let settings = PipelineSettings {
            partition: message.partition.map(partitioning_from_wire).transpose()?,
            referenced: referenced.collect(),
            refresh: message.refresh_micros.map(Span),
            triggers: Triggers {
                schedule: message.schedule.map(|trigger| ScheduleTrigger {
                    cron: trigger.cron,
                    time_zone: trigger.time_zone,
                }),
                success: success.collect(),
                catch_up: message.catch_up_micros.map(Span),
                objects: message.objects.map(|trigger| ObjectTrigger {
                    url: trigger.url,
                    poll_interval: Span(trigger.poll_interval_micros),
                }),
            },
            max_runs: message.max_runs,
            deadline: message.deadline_micros.map(Span),
            notify: message
                .notify
                .into_iter()
                .map(rule_from_wire)
                .collect::<Result<_, _>>()?,
        };
        if !settings.is_in_range() {
            return Err(malformed("a setting of the pipeline is out of range"));
        }
        if settings.partition.is_none() && settings.needs_partition() {
            return Err(malformed("a setting of the pipeline needs a partition"));
        }
        // Equal settings must have equal bytes, because the hash of a graph identifies it.
        if !settings.has_sorted_lists() || settings.to_wire() != Some(original) {
            return Err(DecodeError::NotCanonical);
        }
        Ok(settings)
    }

    fn is_in_range(&self) -> bool {
        let objects = self.triggers.objects.as_ref();
        let spans = [
            self.deadline,
            self.refresh,
            self.triggers.catch_up,
            objects.map(|trigger| trigger.poll_interval),
        ];
        self.max_runs != Some(0)
            && spans.iter().flatten().all(|span| *span <= TIME_LIMIT_MAX)
            && self
                .dependencies()
                .all(|dependency| dependency.mapping.is_in_range())
    }

    fn needs_partition(&self) -> bool {
        self.refresh.is_some()
            || self
                .dependencies()
                .any(|dependency| !dependency.mapping.is_default())
    }

    fn has_sorted_lists(&self) -> bool {
        is_sorted_set(&self.triggers.success)
            && is_sorted_set(&self.referenced)
            && self.notify.iter().all(|rule| is_sorted_set(&rule.events))
    }
}

fn is_sorted_set<T: Ord>(items: &[T]) -> bool {
    items.is_sorted_by(|a, b| a < b)
}

fn partitioning_to_wire(partitioning: &Partitioning) -> wire::Partitioning {
    let mut length = None;
    let period = match partitioning.period {
        Period::Hour => wire::PartitionPeriod::Hour,
        Period::Day => wire::PartitionPeriod::Day,
        Period::Week => wire::PartitionPeriod::Week,
        Period::Month => wire::PartitionPeriod::Month,
        Period::Hours(_) | Period::Minutes(_) => {
            length = partitioning.period.usual_length();
            wire::PartitionPeriod::PartOfDay
        }
    };
    let dimension = partitioning.dimension.as_ref();
    wire::Partitioning {
        name: partitioning.name.clone(),
        period: period.into(),
        first: partitioning.first.0,
        time_zone: partitioning.time_zone.clone(),
        length_micros: length.map(|span| span.0),
        max_per_run: partitioning
            .has_ranges()
            .then_some(partitioning.max_per_run),
        dimension: dimension.map(|dimension| wire::KeyDimension {
            name: dimension.name.clone(),
            keys: dimension.keys.iter().map(ToString::to_string).collect(),
            starts: dimension
                .starts
                .iter()
                .map(|(key, start)| wire::KeyStart {
                    key: key.to_string(),
                    first: start.0,
                })
                .collect(),
        }),
    }
}

fn partitioning_from_wire(message: wire::Partitioning) -> Result<Partitioning, DecodeError> {
    let period = match message.period() {
        wire::PartitionPeriod::Unspecified => None,
        wire::PartitionPeriod::Hour => Some(Period::Hour),
        wire::PartitionPeriod::Day => Some(Period::Day),
        wire::PartitionPeriod::Week => Some(Period::Week),
        wire::PartitionPeriod::Month => Some(Period::Month),
        wire::PartitionPeriod::PartOfDay => Period::of_length(Span(message.length_micros())),
    };
    if !crate::parameter::is_name(&message.name) {
        return Err(malformed("invalid partition name"));
    }

    let max_per_run = message.max_per_run.unwrap_or(1);
    if !(1..=RANGE_PERIODS_MAX).contains(&max_per_run) {
        return Err(malformed("the number of periods in a run is out of range"));
    }

    let mut partitioning = Partitioning {
        name: message.name,
        period: period.ok_or_else(|| malformed("unknown partition period"))?,
        first: PartitionNo(message.first),
        time_zone: message.time_zone,
        dimension: None,
        max_per_run,
    };
    if let Some(dimension) = message.dimension {
        if !crate::parameter::is_name(&dimension.name) || partitioning.determines(&dimension.name) {
            return Err(malformed("invalid name for the keys of a partition"));
        }
        partitioning.dimension = Some(dimension_from_wire(dimension)?);
    }
    Ok(partitioning)
}

fn dimension_from_wire(message: wire::KeyDimension) -> Result<KeyDimension, DecodeError> {
    if !(1..=PARTITION_KEYS_MAX).contains(&message.keys.len()) {
        return Err(malformed("the number of partition keys is out of range"));
    }
    let dated_keys = Vec::from_iter(message.starts.iter().map(|start| &start.key));
    if !is_sorted_set(&message.keys) || !is_sorted_set(&dated_keys) {
        return Err(DecodeError::NotCanonical);
    }
    let keys: Option<Vec<_>> = message
        .keys
        .iter()
        .map(|key| PartitionKey::new(key))
        .collect();
    let keys = keys.ok_or_else(|| malformed("invalid partition key"))?;

    let mut starts = SortedMap::new();
    for start in &message.starts {
        let index = message
            .keys
            .binary_search(&start.key)
            .map_err(|_| malformed("a start for a key that is not listed"))?;
        starts.insert(keys[index].clone(), PartitionNo(start.first));
    }
    Ok(KeyDimension {
        name: message.name,
        keys,
        starts,
    })
}

fn dependency_to_wire(dependency: &Dependency) -> wire::PipelineDependency {
    wire::PipelineDependency {
        pipeline: dependency.pipeline.clone(),
        offset: dependency.mapping.offset,
        window: dependency.mapping.window,
    }
}

fn dependency_from_wire(message: wire::PipelineDependency) -> Dependency {
    Dependency {
        pipeline: message.pipeline,
        mapping: Mapping {
            offset: message.offset,
            window: message.window,
        },
    }
}

fn rule_to_wire(rule: &AlertRule) -> wire::AlertRule {
    wire::AlertRule {
        events: rule.events.iter().map(|event| *event as i32).collect(),
        notifier: rule.notifier.clone(),
    }
}

fn rule_from_wire(message: wire::AlertRule) -> Result<AlertRule, DecodeError> {
    let mut events = Vec::new();
    for number in message.events {
        let event = AlertEvent::ALL
            .into_iter()
            .find(|event| *event as i32 == number)
            .ok_or_else(|| malformed("unknown alert event"))?;
        events.push(event);
    }
    Ok(AlertRule {
        events,
        notifier: message.notifier,
    })
}
