//! The settings of a pipeline as a whole: its partitions, triggers, limits and alerts.
//!
//! The replicated state machine decodes graphs, and must not depend on a host's libraries or time
//! zone database. So cron expressions and time zones are plain text here, and
//! [`PipelineSettings::validate`] checks them separately.

use bincode::{Decode, Encode};

use super::codec::{DecodeError, malformed, wire};
use crate::error::{Code, Error, sanitize};
use crate::limits::{PIPELINE_NAME_BYTES_MAX, TIME_LIMIT_MAX};
use crate::partition::{Calendar, PartitionNo, Period};
use crate::schedule::Schedule;
use crate::time::Span;

/// The parameter in which a run without a partition gets the URL of the object that started it.
pub const OBJECT_PARAMETER: &str = "object";
/// The parameter that gets the scheduled time of a run, if the pipeline declares it.
pub const SCHEDULED_TIME_PARAMETER: &str = "scheduled_time";
/// The rule of [`is_pipeline_name`], for messages.
pub const PIPELINE_NAME_RULE: &str =
    "use at most 64 letters, digits, `-`, `_` and `.`, and start with a letter or digit";
/// The most upstream pipelines, and the most alert rules, of one pipeline.
pub const SETTINGS_ENTRIES_MAX: usize = 64;
const SETTINGS_BYTES_MAX: usize = 16 << 10;

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct PipelineSettings {
    pub partition: Option<Partitioning>,
    pub triggers: Triggers,
    /// The most runs of the deployed pipeline that are active at once. Others are queued.
    pub max_runs: Option<u32>,
    /// How long after its scheduled time, or else its start, an unfinished run is late.
    pub deadline: Option<Span>,
    pub notify: Vec<AlertRule>,
}

/// `partition`: each run is for one period of the calendar.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Partitioning {
    /// The parameter that holds the key of the partition.
    pub name: String,
    pub period: Period,
    pub first: PartitionNo,
    /// An IANA name.
    pub time_zone: String,
}

/// `on`: what starts the runs of a deployed pipeline.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Triggers {
    pub schedule: Option<ScheduleTrigger>,
    /// The pipelines that must all succeed. Sorted, without duplicates.
    pub success: Vec<String>,
    pub objects: Option<ObjectTrigger>,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ScheduleTrigger {
    pub cron: String,
    /// An IANA name. See [`PipelineSettings::schedule`] for the default.
    pub time_zone: Option<String>,
    /// Every missed time within this window gets its run. Without it only the latest one does, if
    /// it is less than a day old.
    pub catch_up: Option<Span>,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ObjectTrigger {
    /// A bucket prefix. It may contain `${name}` of the partition once.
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
}

impl AlertEvent {
    pub const ALL: [AlertEvent; 6] = [
        Self::Failure,
        Self::Recovery,
        Self::Late,
        Self::Missed,
        Self::Approval,
        Self::Success,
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
        }
    }
}

/// Whether a pipeline can be deployed under this name, which also starts the ids of its runs.
pub fn is_pipeline_name(name: &str) -> bool {
    name.len() <= PIPELINE_NAME_BYTES_MAX
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
}

impl Partitioning {
    /// The parameters with the key, the start and the end of the partition.
    pub fn parameter_names(&self) -> [String; 3] {
        [
            self.name.clone(),
            format!("{}_start", self.name),
            format!("{}_end", self.name),
        ]
    }
}

impl Triggers {
    pub fn is_empty(&self) -> bool {
        *self == Triggers::default()
    }
}

impl PipelineSettings {
    pub fn is_empty(&self) -> bool {
        *self == PipelineSettings::default()
    }

    pub fn period(&self) -> Option<Period> {
        self.partition.as_ref().map(|partition| partition.period)
    }

    /// Whether [`crate::logical_time::bind`] gives this parameter a value.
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
        for name in &self.triggers.success {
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
        } = self.triggers.clone();
        Some(wire::PipelineSettings {
            partition: self
                .partition
                .clone()
                .map(|partitioning| wire::Partitioning {
                    name: partitioning.name,
                    period: partitioning.period as i32,
                    first: partitioning.first.0,
                    time_zone: partitioning.time_zone,
                }),
            schedule: schedule.map(|trigger| wire::ScheduleTrigger {
                cron: trigger.cron,
                time_zone: trigger.time_zone,
                catch_up_micros: trigger.catch_up.map(|span| span.0),
            }),
            success,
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
        let is_bounded = prost::Message::encoded_len(&message) <= SETTINGS_BYTES_MAX
            && message.success.len().max(message.notify.len()) <= SETTINGS_ENTRIES_MAX;
        if !is_bounded {
            return Err(malformed("the settings of the pipeline are too large"));
        }

        let settings = PipelineSettings {
            partition: message.partition.map(partitioning_from_wire).transpose()?,
            triggers: Triggers {
                schedule: message.schedule.map(|trigger| ScheduleTrigger {
                    cron: trigger.cron,
                    time_zone: trigger.time_zone,
                    catch_up: trigger.catch_up_micros.map(Span),
                }),
                success: message.success,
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
        if !settings.is_canonical() {
            return Err(DecodeError::NotCanonical);
        }
        Ok(settings)
    }

    fn is_in_range(&self) -> bool {
        let Triggers {
            schedule, objects, ..
        } = &self.triggers;
        let spans = [
            self.deadline,
            schedule.as_ref().and_then(|trigger| trigger.catch_up),
            objects.as_ref().map(|trigger| trigger.poll_interval),
        ];
        self.max_runs != Some(0) && spans.iter().flatten().all(|span| *span <= TIME_LIMIT_MAX)
    }

    /// Equal settings must have equal bytes: lists are sorted, and empty settings are omitted.
    fn is_canonical(&self) -> bool {
        !self.is_empty()
            && self.triggers.success.is_sorted_by(|a, b| a < b)
            && self
                .notify
                .iter()
                .all(|rule| rule.events.is_sorted_by(|a, b| a < b))
    }
}

fn partitioning_from_wire(message: wire::Partitioning) -> Result<Partitioning, DecodeError> {
    let period = Period::ALL
        .into_iter()
        .find(|period| *period as i32 == message.period)
        .ok_or_else(|| malformed("unknown partition period"))?;
    if !crate::parameter::is_name(&message.name) {
        return Err(malformed("invalid partition name"));
    }

    let wire::Partitioning {
        name,
        first,
        time_zone,
        ..
    } = message;
    Ok(Partitioning {
        name,
        period,
        first: PartitionNo(first),
        time_zone,
    })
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
