//! One step of a run log: the fields before and after its branches.

use std::io::{self, Write};
use std::sync::Arc;

use super::names::{Names, step_type};
use super::{JsonWriter, Page, time};
use crate::data::DataFile;
use crate::graph::{Function, NodeKind};
use crate::limits::REPEATED_VALUE_BYTES_MAX;
use crate::output::OutputKind;
use crate::record::{AttemptRecord, AttemptStatus, CodeIdentity, NodeRecord, words};
use crate::time::WallTime;
use crate::value::Value;

/// Writes the step up to its field `branches`, which stays open.
pub(super) fn head<W: Write>(
    json: &mut JsonWriter<W>,
    node: &NodeRecord,
    names: &Names<'_>,
    page: Page<'_>,
) -> io::Result<()> {
    let name = node.path.rsplit('.').next().unwrap_or_default();
    json.object_field(&node.path)?;
    json.text_field("name", name)?;
    json.text_field("internal_name", &node.path)?;
    json.text_field("status", words::node_status(node.status))?;
    let kind = names.kind(&node.path);
    let is_mocked = match kind {
        Some(NodeKind::Task(task)) => page.graph.task(task).function == Function::Noop,
        _ => false,
    };
    let kind = kind.map_or("", |kind| step_type(page.graph, kind));
    json.text_field("step_type", kind)?;
    json.text_field("message", &node.reason)?;
    json.field("mock", is_mocked)?;
    json.array_field("code_identities")?;
    let code = node.attempts.first().and_then(|first| code_at(page.code, first.began));
    if let Some(code) = code {
        identity(json, code)?;
    }
    for (name, value) in &node.outputs {
        if let (Some(kind), Some(identifier)) =
            (OutputKind::CodeIdentity.name_in(name), value.as_text())
        {
            identity(json, &CodeIdentity::found(kind, &identifier))?;
        }
    }
    json.end_array()?;
    json.array_field("attempts")?;
    for attempt in &node.attempts {
        write_attempt(json, attempt, page)?;
    }
    json.end_array()?;
    json.object_field("user_defined_metrics")?;
    for (name, value) in &node.outputs {
        if let Some(metric) = OutputKind::Metric.name_in(name) {
            json.field(metric, value.spelled())?;
        }
    }
    json.end_object()?;
    json.object_field("branches")
}

/// Writes the fields after `branches` and closes the step.
pub(super) fn tail<W: Write>(json: &mut JsonWriter<W>, node: &NodeRecord) -> io::Result<()> {
    json.array_field("data_catalog")?;
    let got = node.deciding().map_or(&[][..], |attempt| &attempt.parameters);
    for (stage, entries) in [("get", got), ("put", &node.outputs)] {
        for file in entries.iter().filter_map(|(name, value)| DataFile::read(name, value)) {
            data(json, stage, &file)?;
        }
    }
    json.end_array()?;
    if let Some((_, files)) =
        node.outputs.iter().find(|(name, _)| OutputKind::UnstoredFiles.matches(name))
    {
        json.field("left_behind", files.spelled())?;
    }
    if let Some((_, cache_status)) =
        node.outputs.iter().find(|(name, _)| OutputKind::CacheStatus.matches(name))
    {
        json.field("cache", cache_status.spelled())?;
    }
    if let Some(decision) = &node.approval {
        json.object_field("approval")?;
        json.field("approved", decision.is_approved)?;
        json.text_field("by", &decision.by)?;
        json.text_field("comment", &decision.comment)?;
        time(json, "time", Some(decision.at))?;
        json.end_object()?;
    }
    values(json, "outputs", &node.outputs)?;
    match node.ended {
        Some(index) => json.field("ended_index", index)?,
        None => json.field("ended_index", "null")?,
    }
    json.end_object()
}

fn data<W: Write>(json: &mut JsonWriter<W>, stage: &str, file: &DataFile) -> io::Result<()> {
    json.begin_object()?;
    json.text_field("name", &file.path)?;
    json.text_field("data_hash", &file.blob.to_string())?;
    json.text_field("catalog_relative_path", &file.path)?;
    json.text_field("stage", stage)?;
    json.field("size", file.size)?;
    json.end_object()
}

/// Writes parameters as one object. Files are listed in the step's `data_catalog`.
pub(super) fn values<W: Write>(
    json: &mut JsonWriter<W>,
    name: &str,
    values: &[(Arc<str>, Value)],
) -> io::Result<()> {
    json.object_field(name)?;
    for (name, value) in values.iter().filter(|(name, _)| OutputKind::Parameter.matches(name)) {
        json.field(name, value.spelled())?;
    }
    json.end_object()
}

/// The last identity recorded before `began`. Attempts older than all identities get the first one,
/// because the identity is looked up while the first steps already run.
fn code_at(code: &[CodeIdentity], began: WallTime) -> Option<&CodeIdentity> {
    code.iter().rfind(|code| code.since <= began).or(code.first())
}

fn identity<W: Write>(json: &mut JsonWriter<W>, code: &CodeIdentity) -> io::Result<()> {
    json.begin_object()?;
    json.text_field("code_identifier", &code.identifier)?;
    json.text_field("code_identifier_type", &code.kind)?;
    json.field("code_identifier_dependable", code.dependable)?;
    json.text_field("code_identifier_url", &code.url)?;
    json.text_field("code_identifier_message", &code.message)?;
    json.end_object()
}

fn write_attempt<W: Write>(
    json: &mut JsonWriter<W>,
    attempt: &AttemptRecord,
    page: Page<'_>,
) -> io::Result<()> {
    // The time 0 means that the start was never reported.
    let has_start_time = attempt.began != WallTime(0);
    let has_ended = attempt.status != AttemptStatus::Running;
    json.begin_object()?;
    json.field("attempt_number", attempt.number)?;
    time(json, "start_time", has_start_time.then_some(attempt.began))?;
    let end = (has_start_time && has_ended).then(|| attempt.began.plus(attempt.took));
    time(json, "end_time", end)?;
    json.text_field("duration", &words::format_span(attempt.took))?;
    json.text_field("status", words::attempt_status(attempt.status))?;
    json.text_field("message", &words::attempt_cause(attempt))?;
    seen(json, attempt, page)?;
    json.text_field("worker", &attempt.worker)?;
    json.text_field("last_lines", &attempt.last_lines)?;
    json.key("log")?;
    // The range of a truncated log is unknown.
    match attempt.log.filter(|place| !place.is_cut()) {
        None => json.raw("null")?,
        Some(log) => {
            json.begin_object()?;
            json.field("segment", log.segment)?;
            json.field("offset", log.offset)?;
            json.field("length", log.length)?;
            json.field("dropped", log.dropped)?;
            json.end_object()?;
        }
    }
    json.field("granted_index", attempt.granted)?;
    if has_ended {
        json.field("recorded_index", attempt.recorded)?;
    } else {
        json.field("recorded_index", "null")?;
    }
    json.end_object()
}

/// Writes the parameters of the attempt: the initial ones, overlaid by those it saw in addition.
///
/// Long initial values are replaced by a note. They are at the top of the run log; a list of a
/// million items would otherwise be repeated a million times.
fn seen<W: Write>(
    json: &mut JsonWriter<W>,
    attempt: &AttemptRecord,
    page: Page<'_>,
) -> io::Result<()> {
    let own = attempt.parameters.iter().filter(|(name, _)| !OutputKind::File.matches(name));
    let (mut own, mut left_out) = (own.peekable(), Vec::new());
    json.object_field("parameters")?;
    for (name, value) in &page.record.parameters_at_start {
        while let Some((own_name, own_value)) = own.next_if(|(own_name, _)| own_name < name) {
            json.field(own_name, own_value.spelled())?;
        }
        if let Some((_, own_value)) = own.next_if(|(own_name, _)| own_name == name) {
            json.field(name, own_value.spelled())?;
        } else if value.spelled().len() <= REPEATED_VALUE_BYTES_MAX {
            json.field(name, value.spelled())?;
        } else {
            left_out.push(name);
        }
    }
    for (name, value) in own {
        json.field(name, value.spelled())?;
    }
    json.end_object()?;
    if !left_out.is_empty() {
        json.array_field("parameters_as_at_start")?;
        for name in left_out {
            json.text(name)?;
        }
        json.end_array()?;
    }
    Ok(())
}
