//! The timeline of a run as SVG: a row for each step, with waiting, attempts and pauses as bars.

use std::fmt::Write;

use dagmar_common::record::display::{attempt_status_label, exit_reason, format_span_short};
use dagmar_common::record::timeline::TimelineRow;
use dagmar_common::record::{AttemptRecord, AttemptStatus, NodeStatus, display};
use dagmar_common::step_path::format_step_path;
use dagmar_common::time::{Span, WallTime};

use crate::layout::width_of;
use crate::svg::{escape_xml, open_svg};

const ROW_HEIGHT: f64 = 24.0;
const AXIS_HEIGHT: f64 = 24.0;
const LANE_WIDTH: f64 = 700.0;
const INDENT: f64 = 12.0;
const TICKS: u64 = 5;
const DURATION_WIDTH: f64 = 70.0;

struct Bar {
    class: &'static str,
    from: WallTime,
    to: WallTime,
    tooltip: String,
}

/// Renders rows on an axis from `start` to `end`. Running steps extend to `end`.
pub fn timeline_svg(rows: &[TimelineRow], start: WallTime, end: WallTime) -> String {
    let name = |row: &TimelineRow| {
        let path = format_step_path(&row.path);
        let name = path.rsplit('.').next().unwrap_or_default();
        if row.label.is_empty() {
            name.to_owned()
        } else {
            format!("{name}: {}", row.label)
        }
    };

    let names: Vec<String> = rows.iter().map(name).collect();
    let depth = |row: &TimelineRow| row.path.matches('.').count() as f64;
    let indent = |row: &TimelineRow| INDENT * (depth(row) - rows.first().map_or(0.0, depth));
    let widths = rows
        .iter()
        .zip(&names)
        .map(|(row, name)| indent(row) + width_of(name));
    let left = widths.fold(0.0, f64::max) + 30.0;
    let length = end.0.saturating_sub(start.0).max(1) as f64;
    let x_of = |at: WallTime| left + LANE_WIDTH * (at.0 - start.0) as f64 / length;
    let height = AXIS_HEIGHT + ROW_HEIGHT * rows.len() as f64;
    let mut out = open_svg(left + LANE_WIDTH + DURATION_WIDTH + 20.0, height + 20.0);
    out.push_str("<g class=\"axis\">\n");
    for tick in 0..=TICKS {
        let x = left + LANE_WIDTH * tick as f64 / TICKS as f64;
        let time = format_span_short(Span((length as u64) * tick / TICKS));
        let _ = writeln!(
            out,
            "<path d=\"M{x:.1} {AXIS_HEIGHT}V{height:.0}\"/><text x=\"{x:.1}\" y=\"14\" \
             text-anchor=\"middle\">{time}</text>"
        );
    }

    out.push_str("</g>\n");
    for ((row, name), line) in rows.iter().zip(&names).zip(0_u32..) {
        let top = AXIS_HEIGHT + ROW_HEIGHT * f64::from(line);
        let symbol = symbol(row.status);
        let path = escape_xml(&format_step_path(&row.path));
        let name = escape_xml(name);
        let status_label = display::node_status_label(row.status);
        let _ = write!(
            out,
            "<g><title>{path}: {status_label}</title><text x=\"{}\" y=\"{:.1}\">{symbol} {name}</text>",
            indent(row),
            top + 16.0
        );
        for bar in bars(row, start, end) {
            let x = x_of(bar.from);
            let to = x_of(bar.to);
            let inset = if bar.class == "ready" { 8.0 } else { 4.0 };
            let _ = write!(
                out,
                "<rect class=\"bar {}\" x=\"{x:.1}\" y=\"{:.1}\" width=\"{:.1}\" height=\"{:.1}\">\
                 <title>{}</title></rect>",
                bar.class,
                top + inset,
                f64::max(to - x, if bar.class == "before" { 8.0 } else { 1.5 }),
                ROW_HEIGHT - 2.0 * inset,
                escape_xml(&bar.tooltip)
            );
        }

        if let Some(started_at) = row.started_at {
            let duration = format_elapsed(started_at, row.ended_at.unwrap_or(end));
            let x = left + LANE_WIDTH + 8.0;
            let _ = write!(
                out,
                "<text class=\"note\" x=\"{x:.1}\" y=\"{:.1}\">{duration}</text>",
                top + 16.0
            );
        }
        out.push_str("</g>\n");
    }
    out.push_str("</g></svg>\n");
    out
}

fn format_elapsed(from: WallTime, to: WallTime) -> String {
    format_span_short(Span(u64::try_from(to.0 - from.0).unwrap_or_default()))
}

/// The bars of a row: a marker for attempts of earlier generations, then each attempt and the wait
/// before it.
fn bars(row: &TimelineRow, start: WallTime, now: WallTime) -> Vec<Bar> {
    let mut bars = Vec::new();
    let mut earlier_attempts = Vec::new();
    let mut last = row.ready_at;
    let mut add = |class, from: WallTime, to: WallTime, tooltip: String| {
        if let Some(last) = last.filter(|last| *last < from) {
            let tooltip = format!("waited {}", format_elapsed(last, from));
            bars.push(Bar {
                class: "ready",
                from: last,
                to: from,
                tooltip,
            });
        }

        bars.push(Bar {
            class,
            from,
            to,
            tooltip: format!("{tooltip} {}", format_elapsed(from, to)),
        });
        last = Some(to);
    };

    let is_current_generation = |attempt: &AttemptRecord| {
        attempt.status == AttemptStatus::Running
            || attempt.started_at.plus(attempt.duration) >= start
    };
    for attempt in &row.attempts {
        let (class, to) = match attempt.status {
            AttemptStatus::Running => ("running", now),
            AttemptStatus::Succeeded => ("done", attempt.started_at.plus(attempt.duration)),
            AttemptStatus::Cancelled => ("cancelled", attempt.started_at.plus(attempt.duration)),
            _ => ("failed", attempt.started_at.plus(attempt.duration)),
        };

        let reason = attempt.reason.map(exit_reason).unwrap_or_default();
        let status = attempt_status_label(attempt.status);
        let tooltip = format!("attempt {}: {status} {reason}", attempt.number);
        if is_current_generation(attempt) {
            add(class, attempt.started_at, to, tooltip.trim_end().to_owned());
        } else {
            earlier_attempts.push(format!(
                "{} {}",
                tooltip.trim_end(),
                format_elapsed(attempt.started_at, to)
            ));
        }
    }

    if let (true, Some(started_at)) = (row.attempts.is_empty(), row.started_at) {
        let status_label = display::node_status_label(row.status).to_owned();
        add(
            class(row.status),
            started_at,
            row.ended_at.unwrap_or(now),
            status_label,
        );
    }

    if let (NodeStatus::Waiting | NodeStatus::Ready, Some(from)) = (row.status, last) {
        bars.push(Bar {
            class: "ready",
            from,
            to: now,
            tooltip: format!("waiting for {}", format_elapsed(from, now)),
        });
    }

    if !earlier_attempts.is_empty() {
        let tooltip = format!("before the retry: {}", earlier_attempts.join(", "));
        bars.insert(
            0,
            Bar {
                class: "before",
                from: start,
                to: start,
                tooltip,
            },
        );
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
