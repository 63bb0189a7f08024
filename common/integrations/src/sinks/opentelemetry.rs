//! OpenTelemetry traces of ended runs, if the environment configures a collector.
//!
//! Traces are sent as OTLP/HTTP with JSON, which collectors accept on port 4318.

use std::env;

use dagmar_run_log::{AttemptStatus, NodeRecord, RunStatus, display};
use dagmar_types::collections::SortedMap;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::RunId;
use dagmar_types::step_path::format_step_path;
use dagmar_types::time::WallTime;
use dagmar_types::trace_ids::{ENDPOINT, TRACES_ENDPOINT, span_id, trace_id};
use percent_encoding::percent_decode_str;
use serde_json::{Value as Json, json};

use super::{EndedRun, RunSink};
use crate::webhook;

/// The limit on attempts in one trace. Trace viewers cannot show more.
const ATTEMPTS_MAX: usize = 20_000;
/// Spans in one request: collectors refuse large ones.
const SPANS_PER_REQUEST: usize = 2_000;

const SPAN_KIND_INTERNAL: u8 = 1;
const STATUS_OK: u8 = 1;
const STATUS_ERROR: u8 = 2;

/// An OpenTelemetry collector.
#[derive(Debug)]
pub struct TraceCollector {
    url: String,
}

impl TraceCollector {
    /// None if the environment configures no collector, or disables traces.
    pub fn from_environment() -> Option<TraceCollector> {
        let variable = |name: &str| env::var(name).ok().filter(|value| !value.is_empty());
        let is_disabled = variable("OTEL_SDK_DISABLED")
            .is_some_and(|value| value.eq_ignore_ascii_case("true"))
            || variable("OTEL_TRACES_EXPORTER").is_some_and(|value| value == "none");
        let traces_url = |base: String| format!("{}/v1/traces", base.trim_end_matches('/'));
        let url = variable(TRACES_ENDPOINT).or_else(|| variable(ENDPOINT).map(traces_url))?;
        (!is_disabled).then_some(TraceCollector { url })
    }
}

impl RunSink for TraceCollector {
    fn deliver(&self, run: &EndedRun<'_>) -> Result<(), Error> {
        let headers = key_value_pairs("OTEL_EXPORTER_OTLP_HEADERS");
        for batch in spans(run)?.chunks(SPANS_PER_REQUEST) {
            webhook::send(&self.url, &headers, &export_request(batch)).map_err(|reason| {
                let message = format!("cannot export the trace of {}: {reason}", run.record.run_id);
                let help = format!(
                    "{ENDPOINT}=http://HOST:4318    to use the HTTP port, or unset the variable"
                );
                Error::new(Code::Unreachable, message)
                    .at(self.url.clone())
                    .with_help(help)
            })?;
        }
        Ok(())
    }
}

fn export_request(spans: &[Json]) -> Json {
    let service = env::var("OTEL_SERVICE_NAME").unwrap_or_else(|_| "dagmar".to_owned());
    let mut resource = vec![string_attribute("service.name", &service)];
    let extra = key_value_pairs("OTEL_RESOURCE_ATTRIBUTES").into_iter();
    resource.extend(extra.map(|(name, value)| string_attribute(&name, &value)));
    let scope = json!({ "name": "dagmar", "version": env!("CARGO_PKG_VERSION") });
    json!({ "resourceSpans": [{
        "resource": { "attributes": resource },
        "scopeSpans": [{ "scope": scope, "spans": spans }],
    }] })
}

/// Reads a variable such as `name=value,other=a%20b`.
fn key_value_pairs(variable: &str) -> Vec<(String, String)> {
    let text = env::var(variable).unwrap_or_default();
    let pair = |part: &str| {
        let (name, value) = part.split_once('=')?;
        Some((name.trim().to_owned(), percent_decode(value.trim())))
    };
    text.split(',').filter_map(pair).collect()
}

fn percent_decode(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

/// The spans of a run: the root, and one for each attempt, frame and composite.
fn spans(archived: &EndedRun<'_>) -> Result<Vec<Json>, Error> {
    let record = archived.record;
    let run = &record.run_id;
    let ended = record.ended_at.unwrap_or(record.submitted_at);
    let retried_at = (record.generation > 0).then_some(record.submitted_at);
    let mut trace = Trace {
        run,
        retried_at,
        ended,
        spans: Vec::new(),
        parent_spans: SortedMap::new(),
    };
    archived.for_each_node(|node| {
        trace.add(node);
        Ok(())
    })?;

    let Trace {
        mut spans,
        parent_spans,
        ..
    } = trace;
    for (path, times) in &parent_spans {
        let id = span_id(run, path, 0);
        let parent = parent_of(run, path);
        spans.push(span(&id, Some(&parent), &format_step_path(path), *times));
    }

    spans.push(root_span(archived, ended));

    let id = trace_id(
        run,
        record.context.export_time.unwrap_or(record.submitted_at),
    );
    for span in &mut spans {
        span["traceId"] = id.as_str().into();
    }
    Ok(spans)
}

fn root_span(archived: &EndedRun<'_>, ended: WallTime) -> Json {
    let record = archived.record;
    let run = &record.run_id;
    let name = if archived.pipeline.is_empty() {
        "run"
    } else {
        archived.pipeline
    };
    let times = SpanTimes {
        start: record.submitted_at,
        end: ended,
    };

    let mut root = span(&span_id(run, "", 0), None, name, times);
    root["attributes"] = json!([
        string_attribute("dagmar.run", run.as_str()),
        string_attribute("dagmar.tag", &record.tag),
        string_attribute("dagmar.status", display::run_status_label(record.status)),
    ]);
    let has_succeeded = record.status == RunStatus::Succeeded;
    root["status"] = json!({ "code": if has_succeeded { STATUS_OK } else { STATUS_ERROR } });
    root
}

#[derive(Clone, Copy)]
struct SpanTimes {
    start: WallTime,
    end: WallTime,
}

struct Trace<'a> {
    run: &'a RunId,
    /// The start of a retry. Attempts that had ended by then were sent with an earlier trace.
    retried_at: Option<WallTime>,
    ended: WallTime,
    spans: Vec<Json>,
    /// The start of the first attempt and the end of the last one under each path.
    parent_spans: SortedMap<String, SpanTimes>,
}

impl Trace<'_> {
    fn add(&mut self, node: &NodeRecord) {
        for (index, attempt) in node.attempts.iter().enumerate() {
            if self.spans.len() == ATTEMPTS_MAX {
                return;
            }

            // A lost attempt has no times, so it gets the start of the next attempt.
            let dated = node.attempts[index..]
                .iter()
                .find(|later| later.started_at.0 > 0);
            let start = dated.map_or(self.ended, |dated| dated.started_at);
            let times = SpanTimes {
                start,
                end: start.plus(attempt.duration),
            };
            if self
                .retried_at
                .is_some_and(|retried_at| times.end < retried_at)
            {
                continue;
            }

            for (end, _) in node.path.match_indices('.') {
                let parent = self
                    .parent_spans
                    .entry(node.path[..end].to_owned())
                    .or_insert(times);
                parent.start = parent.start.min(times.start);
                parent.end = parent.end.max(times.end);
            }
            self.spans.push(self.attempt_span(node, index, times));
        }
    }

    fn attempt_span(&self, node: &NodeRecord, index: usize, times: SpanTimes) -> Json {
        let attempt = &node.attempts[index];
        // A lost attempt shares its number with its replacement, which keeps the span id that the
        // step was given.
        let was_replaced = node
            .attempts
            .get(index + 1)
            .is_some_and(|next| next.number == attempt.number);
        let id = if was_replaced {
            span_id(
                self.run,
                &format!("{}.lost {index}", node.path),
                attempt.number,
            )
        } else {
            span_id(self.run, &node.path, attempt.number)
        };

        let parent = parent_of(self.run, &node.path);
        let path = format_step_path(&node.path);
        let mut span = span(&id, Some(&parent), &path, times);
        span["attributes"] = json!([
            string_attribute("dagmar.step", &path),
            string_attribute("dagmar.worker", &attempt.worker),
            { "key": "dagmar.attempt", "value": { "intValue": attempt.number.to_string() } },
        ]);
        span["status"] = match attempt.status {
            AttemptStatus::Succeeded => json!({ "code": STATUS_OK }),
            AttemptStatus::Lost => json!({ "code": STATUS_ERROR, "message": "lost" }),
            _ => {
                let reason = attempt.reason.map(display::exit_reason).unwrap_or_default();
                json!({ "code": STATUS_ERROR, "message": reason })
            }
        };
        span
    }
}

/// The parent span of a path: an item, a composite, or the run.
fn parent_of(run: &RunId, path: &str) -> String {
    span_id(
        run,
        path.rsplit_once('.').map_or("", |(parent, _)| parent),
        0,
    )
}

fn span(id: &str, parent: Option<&str>, name: &str, times: SpanTimes) -> Json {
    let nanoseconds = |at: WallTime| (i128::from(at.0) * 1_000).to_string();
    json!({
        "spanId": id,
        "parentSpanId": parent.unwrap_or_default(),
        "name": name,
        "kind": SPAN_KIND_INTERNAL,
        "startTimeUnixNano": nanoseconds(times.start),
        "endTimeUnixNano": nanoseconds(times.end),
    })
}

fn string_attribute(key: &str, value: &str) -> Json {
    json!({ "key": key, "value": { "stringValue": value } })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variable_values_are_percent_decoded() {
        assert_eq!(percent_decode("Basic%20a%3D%3D"), "Basic a==");
        assert_eq!(percent_decode("100%"), "100%");
        assert_eq!(percent_decode("%zz"), "%zz");
    }
}
