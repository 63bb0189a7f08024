//! Logical time: the partition and the scheduled time that a run is for.
//!
//! With daily partitions, a run that is scheduled for 2 December is for 1 December, however late it
//! starts or is retried. [`bind`] decides this at submission, and passes it to the steps as
//! parameters.

use std::sync::Arc;

use crate::collections::SortedMap;
use crate::context::RunContext;
use crate::error::{Code, Error};
use crate::graph::{Graph, OBJECT_PARAMETER, PipelineSettings, SCHEDULED_TIME_PARAMETER};
use crate::partition::{
    Calendar, KeyDimension, PartitionId, PartitionKey, PartitionNo, PartitionRange,
};
use crate::time::{Span, WallTime};
use crate::value::Value;

/// Fixes the logical time of a run in its parameters and its context.
///
/// For a partition named `day`, this sets `day`, `day_start` and `day_end`. It also sets
/// `scheduled_time` if the pipeline has a schedule and declares that parameter. The values are
/// recorded as if the user had given them, so that a retry or a rerun keeps them.
pub fn bind(
    graph: &Graph,
    parameters: &mut Vec<(Arc<str>, Value)>,
    context: &mut RunContext,
    now: WallTime,
) -> Result<(), Error> {
    let mut values: SortedMap<Arc<str>, Value> = parameters.iter().cloned().collect();
    check_object(graph, values.get(OBJECT_PARAMETER))?;

    let mut bound = Vec::new();
    context.partition = None;
    if let Some(calendar) = graph.settings.calendar()? {
        let [label_name, start_name, end_name] = calendar.partitioning().parameter_names();
        let time = context.scheduled_time.unwrap_or(now);
        let mut range = select_periods(&calendar, values.get(&*label_name), time)?;
        check_length(&graph.settings, &calendar, &range)?;
        if let Some(dimension) = &calendar.partitioning().dimension {
            let key = select_key(dimension, values.get(&*dimension.name))?;
            bound.push((dimension.name.clone(), key.to_string()));
            range.key = Some(key);
        }
        context.partition = calendar.partition(&range);

        // A step that takes the range for a single period must not seem to work in short runs.
        let label = if calendar.partitioning().has_ranges() {
            calendar.range_label(&range)
        } else {
            calendar.label(range.first)
        };
        let start_text = calendar.start_text(range.first).unwrap_or_default();
        let end_text = calendar.start_text(range.last.next()).unwrap_or_default();
        bound.push((label_name, label));
        bound.push((start_name, start_text));
        bound.push((end_name, end_text));
    }

    let is_time_given = values.contains_key(SCHEDULED_TIME_PARAMETER);
    if let Some(time) = scheduled_time_to_bind(graph, context, is_time_given, now)? {
        bound.push((SCHEDULED_TIME_PARAMETER.to_owned(), time.rfc3339_seconds()));
    }

    for (name, text) in bound {
        values.insert(name.as_str().into(), Value::text(&text));
        if !context.explicit_parameters.contains(&name) {
            context.explicit_parameters.push(name);
        }
    }
    *parameters = values.into_iter().collect();
    Ok(())
}

/// The value for the parameter `scheduled_time`; None if the parameter is to be left alone.
fn scheduled_time_to_bind(
    graph: &Graph,
    context: &RunContext,
    is_given: bool,
    now: WallTime,
) -> Result<Option<WallTime>, Error> {
    let is_declared = graph
        .parameters
        .iter()
        .any(|parameter| parameter.name == SCHEDULED_TIME_PARAMETER);
    if !is_declared || !graph.settings.binds(SCHEDULED_TIME_PARAMETER) {
        return Ok(None);
    }

    // A schedule's time always wins. A manual run keeps the value that the user has given.
    match context.scheduled_time {
        Some(time) => Ok(Some(time)),
        None if is_given => Ok(None),
        None => last_due(graph, context, now).map(Some),
    }
}

/// The scheduled time of a manual run: when the schedule was last due. With `now` instead, a resent
/// request would have other parameters, and would not be recognized as a duplicate.
fn last_due(graph: &Graph, context: &RunContext, now: WallTime) -> Result<WallTime, Error> {
    let settings = &graph.settings;
    let is_deployed = context.deployment.is_some();
    let schedule = if is_deployed {
        settings.cluster_schedule()?
    } else {
        settings.schedule()?
    };
    Ok(schedule
        .and_then(|schedule| schedule.latest_time(now))
        .unwrap_or(now))
}

/// A warning for schedulers that start one run at each scheduled time, such as Argo, if
/// that leaves a period without a run within a year. A coordinator starts all periods that are due.
pub fn skipped_period_warning(settings: &PipelineSettings, now: WallTime) -> Option<String> {
    let calendar = settings.calendar().ok()??;
    let schedule = settings.schedule().ok()??;
    let horizon = now.plus(Span::from_secs(366 * 24 * 3_600));
    let mut times = schedule.times_after(now);

    let mut expected = calendar.last_complete(times.next()?).next();
    for time in times {
        let number = calendar.last_complete(time);
        if number > expected {
            return Some(format!(
                "some partitions, such as {}, will get no run: without `dagmar deploy`, each \
                 scheduled time runs only the last complete {}",
                calendar.label(expected),
                calendar.partitioning().period.noun()
            ));
        }
        if time > horizon {
            break;
        }
        expected = number.next();
    }
    None
}

/// The key that `value` names. Unlike the period, a key has no default.
fn select_key(dimension: &KeyDimension, value: Option<&Value>) -> Result<PartitionKey, Error> {
    let Some(value) = value else {
        let message = format!("missing value for parameter {}", dimension.name);
        return Err(Error::new(Code::Usage, message).with_help(dimension.usage()));
    };
    dimension.parse(&value.unquoted())
}

fn check_length(
    settings: &PipelineSettings,
    calendar: &Calendar<'_>,
    range: &PartitionRange,
) -> Result<(), Error> {
    let limit = settings.periods_per_run();
    if range.count() <= limit {
        return Ok(());
    }
    let label = calendar.range_label(range);
    let message = format!(
        "{label} has {} periods, but one run of this pipeline builds at most {limit}",
        range.count()
    );
    Err(Error::new(Code::Usage, message)
        .with_help("backfill that range, or raise `max_per_run` in the pipeline's `partition`"))
}

/// The period or the range that `label` names, or else the last period that had ended at `time`.
fn select_periods(
    calendar: &Calendar<'_>,
    label: Option<&Value>,
    time: WallTime,
) -> Result<PartitionRange, Error> {
    let (first, last) = match label.map(Value::unquoted) {
        Some(text) if text.contains("..") || calendar.partitioning().has_ranges() => {
            calendar.parse_range(&text)?.into_inner()
        }
        Some(text) => return Ok(PartitionId::from(calendar.parse_exact(&text)?).into()),
        None => return Ok(PartitionId::from(default_period(calendar, time)?).into()),
    };
    Ok(PartitionRange {
        key: None,
        first,
        last,
    })
}

fn default_period(calendar: &Calendar<'_>, time: WallTime) -> Result<PartitionNo, Error> {
    let number = calendar.last_complete(time);
    let partitioning = calendar.partitioning();
    if number < partitioning.first {
        let name = &partitioning.name;
        let first = calendar.label(partitioning.first);
        return Err(Error::new(
            Code::Usage,
            format!("no partition has ended yet; the first is {first}"),
        )
        .with_help(format!("-p {name}={first}    runs it anyway")));
    }
    Ok(number)
}

/// A pipeline that is triggered by new objects in a store gets the URL in the parameter `object`.
/// Unless that has a default, an empty value is refused: a step may run `rm -r "dir/$object"`.
fn check_object(graph: &Graph, value: Option<&Value>) -> Result<(), Error> {
    let is_required = graph.settings.triggers.objects.is_some()
        && graph
            .parameters
            .iter()
            .any(|parameter| parameter.name == OBJECT_PARAMETER && parameter.default.is_none());
    if is_required && value.is_some_and(|value| value.unquoted().is_empty()) {
        return Err(Error::new(
            Code::Usage,
            format!("the parameter {OBJECT_PARAMETER} is empty"),
        )
        .with_help(format!(
            "-p {OBJECT_PARAMETER}=URL    names the object to process"
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::graph::{Parameter, ScheduleTrigger};
    use crate::partition::{Partitioning, Period};

    /// The values of `day`, `day_end`, `day_start` and `scheduled_time`.
    fn bound(day: Option<&str>, scheduled: Option<&str>, now: &str) -> Result<Vec<String>, Error> {
        let at = |text: &str| WallTime::from(text.parse::<jiff::Timestamp>().unwrap());
        let mut graph = Graph::default();
        let name = SCHEDULED_TIME_PARAMETER.to_owned();
        graph.parameters.push(Parameter {
            name,
            ..Parameter::default()
        });
        graph.settings.triggers.schedule = Some(ScheduleTrigger {
            cron: "0 2 * * *".into(),
            time_zone: None,
        });
        graph.settings.partition = Some(Partitioning {
            name: "day".into(),
            period: Period::Day,
            first: PartitionNo(20_000),
            time_zone: "Europe/Oslo".into(),
            max_per_run: 1,
            dimension: None,
        });
        let mut parameters = Vec::from_iter(day.map(|day| ("day".into(), Value::text(day))));
        let mut context = RunContext {
            scheduled_time: scheduled.map(at),
            ..Default::default()
        };
        bind(&graph, &mut parameters, &mut context, at(now))?;
        let first = (parameters.clone(), context.clone());
        bind(
            &graph,
            &mut parameters,
            &mut context,
            at("2040-01-01T00:00:00Z"),
        )?;
        assert_eq!(
            (parameters, context),
            first,
            "binding again must change nothing"
        );
        Ok(first.0.iter().map(|(_, value)| value.unquoted()).collect())
    }

    #[test]
    fn a_late_run_is_for_the_day_before_its_scheduled_time() {
        let time = "2026-10-26T01:00:00Z";
        let start = "2026-10-25T00:00:00+02:00";
        let end = "2026-10-26T00:00:00+01:00";
        let values = bound(None, Some(time), "2026-12-01T00:00:00Z").unwrap();
        assert_eq!(values, ["2026-10-25", end, start, time]);
    }

    #[test]
    fn a_manual_run_is_for_the_given_day_or_the_last_complete_one() {
        let now = "2026-12-01T23:30:00Z";
        let values = bound(None, None, now).unwrap();
        assert_eq!(
            [&values[0], &values[3]],
            ["2026-12-01", "2026-12-01T01:00:00Z"]
        );
        assert_eq!(
            bound(Some("2026-11-05"), None, now).unwrap()[0],
            "2026-11-05"
        );

        let early = bound(None, None, "2020-01-01T00:00:00Z").unwrap_err();
        assert!(
            early.message.starts_with("no partition has ended yet"),
            "{early}"
        );
    }
}
