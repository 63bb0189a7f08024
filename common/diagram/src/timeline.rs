//! The timeline of a run as SVG: a row for each step, with waiting, attempts and pauses as bars.

use std::fmt::Write;

use dagmar_common::record::timeline::Row;
use dagmar_common::record::words::{attempt_status_label, exit_reason, format_span_short};
use dagmar_common::record::{AttemptRecord, AttemptStatus, NodeStatus, words};
use dagmar_common::time::{Span, WallTime};

use crate::layout::width_of;
use crate::svg::{SvgLinks, escape_xml, open_svg};

const ROW: f64 = 24.0;
const AXIS: f64 = 24.0;
const LANE: f64 = 700.0;
const INDENT: f64 = 12.0;
const TICKS: u64 = 5;
const TOOK: f64 = 70.0;

struct Bar {
    class: &'static str,
    from: WallTime,
    to: WallTime,
    tooltip: String,
}

/// Renders rows on an axis from `start` to `end`. Running steps extend to `end`.
pub fn timeline_svg(rows: &[Row], start: WallTime, end: WallTime) -> String {
    let name = |row: &Row| match &*row.label {
        "" => row.path.rsplit('.').next().unwrap_or_default().to_owned(),
        label => format!("{}: {label}", row.path.rsplit('.').next().unwrap_or_default()),
    };
    let names: Vec<String> = rows.iter().map(name).collect();
    let depth = |row: &Row| row.path.matches('.').count() as f64;
    let indent = |row: &Row| INDENT * (depth(row) - rows.first().map_or(0.0, depth));
    let widths = rows.iter().zip(&names).map(|(row, name)| indent(row) + width_of(name));
    let left = widths.fold(0.0, f64::max) + 30.0;
    let length = end.0.saturating_sub(start.0).max(1) as f64;
    let place = |at: WallTime| left + LANE * (at.0 - start.0) as f64 / length;
    let height = AXIS + ROW * rows.len() as f64;
    let mut out = open_svg(left + LANE + TOOK + 20.0, height + 20.0, SvgLinks::None);
    out.push_str("<g class=\"axis\">\n");
    for tick in 0..=TICKS {
        let x = left + LANE * tick as f64 / TICKS as f64;
        let time = format_span_short(Span((length as u64) * tick / TICKS));
        let _ = writeln!(
            out,
            "<path d=\"M{x:.1} {AXIS}V{height:.0}\"/><text x=\"{x:.1}\" y=\"14\" \
             text-anchor=\"middle\">{time}</text>"
        );
    }
    out.push_str("</g>\n");
    for ((row, name), line) in rows.iter().zip(&names).zip(0_u32..) {
        let top = AXIS + ROW * f64::from(line);
        let symbol = symbol(row.status);
        let (path, name) = (escape_xml(&row.path), escape_xml(name));
        let spoken = words::node_status_label(row.status);
        let _ = write!(
            out,
            "<g><title>{path}: {spoken}</title><text x=\"{}\" y=\"{:.1}\">{symbol} {name}</text>",
            indent(row),
            top + 16.0
        );
        for bar in bars(row, start, end) {
            let (x, to) = (place(bar.from), place(bar.to));
            let thin = if bar.class == "ready" { 8.0 } else { 4.0 };
            let _ = write!(
                out,
                "<rect class=\"bar {}\" x=\"{x:.1}\" y=\"{:.1}\" width=\"{:.1}\" height=\"{:.1}\">\
                 <title>{}</title></rect>",
                bar.class,
                top + thin,
                f64::max(to - x, if bar.class == "before" { 8.0 } else { 1.5 }),
                ROW - 2.0 * thin,
                escape_xml(&bar.tooltip)
            );
        }
        if let Some(began) = row.began {
            let took = took(began, row.ended.unwrap_or(end));
            let x = left + LANE + 8.0;
            let _ = write!(
                out,
                "<text class=\"note\" x=\"{x:.1}\" y=\"{:.1}\">{took}</text>",
                top + 16.0
            );
        }
        out.push_str("</g>\n");
    }
    out.push_str("</g></svg>\n");
    out
}

fn took(from: WallTime, to: WallTime) -> String {
    format_span_short(Span(u64::try_from(to.0 - from.0).unwrap_or_default()))
}

/// The bars of a row: a marker for attempts of earlier generations, then each attempt and the wait
/// before it.
fn bars(row: &Row, start: WallTime, now: WallTime) -> Vec<Bar> {
    let (mut bars, mut before) = (Vec::new(), Vec::new());
    let mut last = row.ready;
    let mut add = |class, from: WallTime, to: WallTime, tooltip: String| {
        if let Some(last) = last.filter(|last| *last < from) {
            let tooltip = format!("waited {}", took(last, from));
            bars.push(Bar { class: "ready", from: last, to: from, tooltip });
        }
        bars.push(Bar { class, from, to, tooltip: format!("{tooltip} {}", took(from, to)) });
        last = Some(to);
    };
    let is_current_generation =
        |it: &AttemptRecord| it.status == AttemptStatus::Running || it.began.plus(it.took) >= start;
    for attempt in &row.attempts {
        let (class, to) = match attempt.status {
            AttemptStatus::Running => ("running", now),
            AttemptStatus::Succeeded => ("done", attempt.began.plus(attempt.took)),
            AttemptStatus::Cancelled => ("cancelled", attempt.began.plus(attempt.took)),
            _ => ("failed", attempt.began.plus(attempt.took)),
        };
        let reason = attempt.reason.map(exit_reason).unwrap_or_default();
        let status = attempt_status_label(attempt.status);
        let tooltip = format!("attempt {}: {status} {reason}", attempt.number);
        if is_current_generation(attempt) {
            add(class, attempt.began, to, tooltip.trim_end().to_owned());
        } else {
            before.push(format!("{} {}", tooltip.trim_end(), took(attempt.began, to)));
        }
    }
    if let (true, Some(began)) = (row.attempts.is_empty(), row.began) {
        let spoken = words::node_status_label(row.status).to_owned();
        add(class(row.status), began, row.ended.unwrap_or(now), spoken);
    }
    if let (NodeStatus::Waiting | NodeStatus::Ready, Some(from)) = (row.status, last) {
        bars.push(Bar {
            class: "ready",
            from,
            to: now,
            tooltip: format!("waits for {}", took(from, now)),
        });
    }
    if !before.is_empty() {
        let tooltip = format!("before the run was retried: {}", before.join(", "));
        bars.insert(0, Bar { class: "before", from: start, to: start, tooltip });
    }
    bars
}

fn class(status: NodeStatus) -> &'static str {
    match status {
        NodeStatus::Succeeded => "done",
        NodeStatus::Failed => "failed",
        NodeStatus::Cancelled => "cancelled",
        NodeStatus::Waiting | NodeStatus::Skipped => "ready",
        NodeStatus::Ready | NodeStatus::Leased => "running",
    }
}

fn symbol(status: NodeStatus) -> &'static str {
    match status {
        NodeStatus::Succeeded => "✓",
        NodeStatus::Failed => "✗",
        NodeStatus::Cancelled => "⊘",
        NodeStatus::Skipped => "–",
        NodeStatus::Waiting | NodeStatus::Ready => "◌",
        NodeStatus::Leased => "●",
    }
}
