//! Traces of ended runs for OpenTelemetry, if the environment names a collector.
//!
//! The trace is sent as JSON over HTTP, which every collector takes on its port 4318.

use std::collections::BTreeMap;
use std::env;

use dagmar_common::error::{Code, Error};
use dagmar_common::ids::RunId;
use dagmar_common::record::{AttemptStatus, NodeRecord, RunStatus, words};
use dagmar_common::time::WallTime;
use dagmar_common::trace::{ENDPOINT, TRACES_ENDPOINT, span_id, trace_id};
use serde_json::{Value as Json, json};

use super::{EndedRun, RunSink};
use crate::webhook;

/// Attempts in one trace. Viewers of traces show no more.
const ATTEMPTS_MAX: usize = 20_000;
/// Spans in one request: collectors refuse large ones.
const SPANS_A_REQUEST: usize = 2_000;

const STATUS_OK: u8 = 1;
const STATUS_ERROR: u8 = 2;

/// A collector of OpenTelemetry.
#[derive(Debug)]
pub struct TraceCollector {
    url: String,
}

impl TraceCollector {
    /// None if the environment names none, or switches traces off.
    pub fn from_environment() -> Option<TraceCollector> {
        let variable = |name: &str| env::var(name).ok().filter(|value| !value.is_empty());
        let is_off = variable("OTEL_SDK_DISABLED")
            .is_some_and(|it| it.eq_ignore_ascii_case("true"))
            || variable("OTEL_TRACES_EXPORTER").is_some_and(|it| it == "none");
        let below = |base: String| format!("{}/v1/traces", base.trim_end_matches('/'));
        let url = variable(TRACES_ENDPOINT).or_else(|| variable(ENDPOINT).map(below))?;
        (!is_off).then_some(TraceCollector { url })
    }
}

impl RunSink for TraceCollector {
    fn deliver(&self, run: &EndedRun<'_>) -> Result<(), Error> {
        let headers = pairs("OTEL_EXPORTER_OTLP_HEADERS");
        for some in spans(run)?.chunks(SPANS_A_REQUEST) {
            webhook::tell(&self.url, &headers, &message(some)).map_err(|why| {
                let message = format!("the trace of {} was not taken: {why}", run.record.run_id);
                let help = format!("{ENDPOINT}=http://HOST:4318    the port for HTTP; or unset it");
                Error::new(Code::Unreachable, message).at(self.url.clone()).with_help(help)
            })?;
        }
        Ok(())
    }
}

fn message(spans: &[Json]) -> Json {
    let service = env::var("OTEL_SERVICE_NAME").unwrap_or_else(|_| "dagmar".to_owned());
    let mut resource = vec![text("service.name", &service)];
    let others = pairs("OTEL_RESOURCE_ATTRIBUTES").into_iter();
    resource.extend(others.map(|(name, value)| text(&name, &value)));
    let scope = json!({ "name": "dagmar", "version": env!("CARGO_PKG_VERSION") });
    json!({ "resourceSpans": [{
        "resource": { "attributes": resource },
        "scopeSpans": [{ "scope": scope, "spans": spans }],
    }] })
}

/// Reads a variable such as `name=value,other=a%20b`.
fn pairs(variable: &str) -> Vec<(String, String)> {
    let text = env::var(variable).unwrap_or_default();
    let pair = |part: &str| {
        let (name, value) = part.split_once('=')?;
        Some((name.trim().to_owned(), unescaped(value.trim())))
    };
    text.split(',').filter_map(pair).collect()
}

fn unescaped(text: &str) -> String {
    let mut out = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let Some((first, behind)) = rest.split_first() {
        let code = behind.get(..2).and_then(|code| std::str::from_utf8(code).ok());
        let code = code.and_then(|code| u8::from_str_radix(code, 16).ok());
        match code.filter(|_| *first == b'%') {
            Some(byte) => {
                out.push(byte);
                rest = &behind[2..];
            }
            None => {
                out.push(*first);
                rest = behind;
            }
        }
    }
    String::from_utf8_lossy(&out).into_owned()
}

/// The spans of a run: of itself, of each attempt, and of what holds steps.
fn spans(archived: &EndedRun<'_>) -> Result<Vec<Json>, Error> {
    let record = archived.record;
    let run = &record.run_id;
    let ended = record.ended.unwrap_or(record.submitted);
    let retried = (record.generation > 0).then_some(record.submitted);
    let mut trace = Trace { run, retried, ended, spans: Vec::new(), around: BTreeMap::new() };
    archived.each_node(|node| {
        trace.add(node);
        Ok(())
    })?;
    let Trace { mut spans, around, .. } = trace;
    let ids = |path: &str| (span_id(run, path, 0), parent_of(run, path));
    for (path, (began, ended)) in &around {
        let (id, parent) = ids(path);
        spans.push(span((&id, Some(&parent)), path, (*began, *ended)));
    }
    let name = if archived.pipeline.is_empty() { "run" } else { archived.pipeline };
    let mut root = span((&span_id(run, "", 0), None), name, (record.submitted, ended));
    root["attributes"] = json!([
        text("dagmar.run", run.as_str()),
        text("dagmar.tag", &record.tag),
        text("dagmar.status", words::run_status_label(record.status)),
    ]);
    let is_good = record.status == RunStatus::Succeeded;
    root["status"] = json!({ "code": if is_good { STATUS_OK } else { STATUS_ERROR } });
    spans.push(root);
    let id = trace_id(run, record.context.export_time.unwrap_or(record.submitted));
    for span in &mut spans {
        span["traceId"] = id.as_str().into();
    }
    Ok(spans)
}

struct Trace<'a> {
    run: &'a RunId,
    /// The beginning of a retry. Attempts that had ended by then were sent with an earlier trace.
    retried: Option<WallTime>,
    ended: WallTime,
    spans: Vec<Json>,
    /// By path: when the first attempt inside began, and when the last one ended.
    around: BTreeMap<String, (WallTime, WallTime)>,
}

impl Trace<'_> {
    fn add(&mut self, node: &NodeRecord) {
        for (place, attempt) in node.attempts.iter().enumerate() {
            if self.spans.len() == ATTEMPTS_MAX {
                return;
            }
            // A lost attempt has no times, and stands where the next attempt begins.
            let dated = node.attempts[place..].iter().find(|it| it.began.0 > 0);
            let began = dated.map_or(self.ended, |dated| dated.began);
            let times = (began, began.plus(attempt.took));
            if self.retried.is_some_and(|retried| times.1 < retried) {
                continue;
            }
            for (end, _) in node.path.match_indices('.') {
                let around = self.around.entry(node.path[..end].to_owned()).or_insert(times);
                *around = (around.0.min(times.0), around.1.max(times.1));
            }
            self.spans.push(self.attempt(node, place, times));
        }
    }

    fn attempt(&self, node: &NodeRecord, place: usize, times: (WallTime, WallTime)) -> Json {
        let attempt = &node.attempts[place];
        // A lost attempt has the number of its repetition, which keeps the id that steps are told.
        let id = match node.attempts.get(place + 1).is_some_and(|it| it.number == attempt.number) {
            true => span_id(self.run, &format!("{}.lost {place}", node.path), attempt.number),
            false => span_id(self.run, &node.path, attempt.number),
        };
        let parent = parent_of(self.run, &node.path);
        let mut span = span((&id, Some(&parent)), &node.path, times);
        span["attributes"] = json!([
            text("dagmar.step", &node.path),
            text("dagmar.worker", &attempt.worker),
            { "key": "dagmar.attempt", "value": { "intValue": attempt.number.to_string() } },
        ]);
        span["status"] = match attempt.status {
            AttemptStatus::Succeeded => json!({ "code": STATUS_OK }),
            AttemptStatus::Lost => json!({ "code": STATUS_ERROR, "message": "lost" }),
            _ => {
                let reason = attempt.reason.map(words::exit_reason).unwrap_or_default();
                json!({ "code": STATUS_ERROR, "message": reason })
            }
        };
        span
    }
}

/// The span around a path: an item, a composite, or the run.
fn parent_of(run: &RunId, path: &str) -> String {
    span_id(run, path.rsplit_once('.').map_or("", |(around, _)| around), 0)
}

fn span(
    (id, parent): (&str, Option<&str>),
    name: &str,
    (began, ended): (WallTime, WallTime),
) -> Json {
    let nanoseconds = |at: WallTime| (i128::from(at.0) * 1_000).to_string();
    json!({
        "spanId": id,
        "parentSpanId": parent.unwrap_or_default(),
        "name": name,
        "kind": 1,
        "startTimeUnixNano": nanoseconds(began),
        "endTimeUnixNano": nanoseconds(ended),
    })
}

fn text(key: &str, value: &str) -> Json {
    json!({ "key": key, "value": { "stringValue": value } })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_of_variables_are_unescaped() {
        assert_eq!(unescaped("Basic%20a%3D%3D"), "Basic a==");
        assert_eq!(unescaped("100%"), "100%");
        assert_eq!(unescaped("%zz"), "%zz");
    }
}
