//! Formats the audit log for `dagmar cluster audit`, as a table and as JSON.
//!
//! A record says who has called which API method, and with what outcome. One record can stand for
//! several calls, and then has their count.

use dagmar_proto::convert::wall_time;
use dagmar_proto::v1;
use dagmar_types::collections::SortedMap;
use dagmar_types::error::shell_quote;
use dagmar_types::namespace::Namespace;
use dagmar_types::time::WallTime;
use serde_json::{Value as Json, json};

use super::fields::non_empty;
use super::screen::Screen;
use super::table::{Cell, Table};
use super::text::escaped;

pub fn table(records: &[v1::AuditRecord], screen: &Screen) -> Vec<String> {
    let mut table = Table::new(&["TIME", "CALLER", "FROM", "METHOD", "OUTCOME", "DETAILS"]);
    for record in records {
        let time = time(record).rfc3339_seconds();
        let details = details(record);
        let cells = [
            &time,
            &record.caller,
            &record.address,
            &record.method,
            outcome(record),
            &details,
        ];
        let cell = |text: &str| Cell::plain(&escaped(non_empty(text).unwrap_or("-")));
        table.row(cells.into_iter().map(cell).collect());
    }

    // The details are what people search for, so they are never cut off.
    table.full_lines(screen)
}

pub fn json(record: &v1::AuditRecord) -> Json {
    json!({
        "id": record.id, "time": time(record).rfc3339(), "caller": non_empty(&record.caller),
        "address": non_empty(&record.address), "namespace": non_empty(&record.namespace),
        "method": non_empty(&record.method), "details": SortedMap::from_iter(&record.details),
        "outcome": outcome(record), "reason": non_empty(&record.reason), "count": record.count,
    })
}

fn details(record: &v1::AuditRecord) -> String {
    let mut parts = Vec::new();
    if record.count > 1 {
        parts.push(format!("{} calls", record.count));
    }
    if !record.namespace.is_empty() && record.namespace != Namespace::DEFAULT.as_str() {
        parts.push(format!("namespace={}", record.namespace));
    }
    for (name, value) in SortedMap::from_iter(&record.details) {
        parts.push(format!("{name}={}", shell_quote(value)));
    }
    if !record.reason.is_empty() {
        parts.push(format!("({})", record.reason));
    }
    parts.join(" ")
}

fn time(record: &v1::AuditRecord) -> WallTime {
    record.time.as_ref().map(wall_time).unwrap_or_default()
}

fn outcome(record: &v1::AuditRecord) -> &'static str {
    match record.outcome() {
        v1::AuditOutcome::Succeeded => "succeeded",
        v1::AuditOutcome::Denied => "denied",
        v1::AuditOutcome::Failed => "failed",
        v1::AuditOutcome::Unspecified => "unknown",
    }
}
