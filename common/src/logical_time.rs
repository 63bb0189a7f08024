//! Logical time: the partition and the scheduled time that a run is for.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::context::RunContext;
use crate::error::{Code, Error};
use crate::graph::{Graph, OBJECT_PARAMETER, SCHEDULED_TIME_PARAMETER};
use crate::partition::{Calendar, PartitionNo};
use crate::time::WallTime;
use crate::value::Value;

/// Fixes the logical time of a run in its parameters and its context.
///
/// The partition is the one that its parameter names, or else the last that was complete at the
/// scheduled time or `now`. The values count as explicit, so every later use of the run keeps them.
pub fn bind(
    graph: &Graph,
    parameters: &mut Vec<(Arc<str>, Value)>,
    context: &mut RunContext,
    now: WallTime,
) -> Result<(), Error> {
    let mut values: BTreeMap<Arc<str>, Value> = parameters.iter().cloned().collect();
    check_object(graph, values.get(OBJECT_PARAMETER))?;
    let time = context.scheduled_time.unwrap_or(now);
    let mut bound = Vec::new();
    context.partition = None;
    if let Some(calendar) = graph.settings.calendar()? {
        let [name, start, end] = calendar.partitioning().parameter_names();
        let number = select(&calendar, values.get(&*name), time)?;
        context.partition = calendar.partition(number);
        let start_of = |number| calendar.start_text(number).unwrap_or_default();
        bound.push((name, calendar.key(number)));
        bound.extend([(start, start_of(number)), (end, start_of(number.next()))]);
    }
    let name = SCHEDULED_TIME_PARAMETER;
    let is_declared = graph.parameters.iter().any(|parameter| parameter.name == name);
    let is_open = context.scheduled_time.is_some() || !values.contains_key(name);
    if is_declared && is_open && graph.settings.binds(name) {
        bound.push((name.to_owned(), time.rfc3339_seconds()));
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

fn select(
    calendar: &Calendar<'_>,
    key: Option<&Value>,
    time: WallTime,
) -> Result<PartitionNo, Error> {
    if let Some(key) = key {
        return calendar.parse(&key.unquoted());
    }
    let (number, partitioning) = (calendar.last_complete(time), calendar.partitioning());
    if number < partitioning.first {
        let (name, first) = (&partitioning.name, calendar.key(partitioning.first));
        return Err(Error::new(
            Code::Usage,
            format!("no partition has ended yet; the first is {first}"),
        )
        .with_help(format!("-p {name}={first}    runs it anyway")));
    }
    Ok(number)
}

/// Refuses an empty `object` where steps can rely on one: `rm -r "dir/$object"` must not run then.
fn check_object(graph: &Graph, value: Option<&Value>) -> Result<(), Error> {
    let is_required = graph.settings.triggers.objects.is_some()
        && graph.parameters.iter().any(|it| it.name == OBJECT_PARAMETER && it.default.is_none());
    if is_required && value.is_some_and(|value| value.unquoted().is_empty()) {
        return Err(Error::new(Code::Usage, format!("the parameter {OBJECT_PARAMETER} is empty"))
            .with_help(format!("-p {OBJECT_PARAMETER}=URL    names the object to process")));
    }
    Ok(())
}
