//! The timeline of a run as SVG: a row for each step, with waiting, attempts and pauses as bars.

use std::fmt::Write;

use dagmar_run_log::display::{self, attempt_status_label, exit_reason};
use dagmar_run_log::timeline::TimelineRow;
use dagmar_run_log::{AttemptRecord, AttemptStatus, NodeStatus};
use dagmar_types::formatting::format_span_short;
use dagmar_types::step_path::format_step_path;
use dagmar_types::time::{Span, WallTime};

use crate::diagram::layout::width_of;
use crate::diagram::svg::{escape_xml, open_svg};

const ROW_HEIGHT: f64 = 24.0;
const AXIS_HEIGHT: f64 = 24.0;
const LANE_WIDTH: f64 = 700.0;
const INDENT: f64 = 12.0;
const TICKS: u64 = 5;
const DURATION_WIDTH: f64 = 70.0;

/// The CSS class of the thin bar for a time in which a step does not run.
const IDLE_CLASS: &str = "ready";
/// The CSS class of the marker that stands for all attempts from before the run was retried.
const EARLIER_ATTEMPTS_CLASS: &str = "before";

struct Bar {
    class: &'static str,
    from: WallTime,
    to: WallTime,
    tooltip: String,
}

/// The bars of one row, from left to right.
struct Lane {
    bars: Vec<Bar>,
    /// The end of the last bar, or else when the step became ready.
    idle_since: Option<WallTime>,
}

impl Lane {
    /// Adds a bar, and one for the wait before it.
    fn add(&mut self, class: &'static str, from: WallTime, to: WallTime, label: &str) {
        if let Some(idle_since) = self.idle_since
            && idle_since < from
        {
            self.bars.push(Bar {
                class: IDLE_CLASS,
                from: idle_since,
                to: from,
                tooltip: format!("waited {}", format_elapsed(idle_since, from)),
            });
        }

        self.bars.push(Bar {
            class,
            from,
            to,
            tooltip: format!("{label} {}", format_elapsed(from, to)),
        });
        self.idle_since = Some(to);
    }
}

/// Maps times to horizontal positions.
struct TimeAxis {
    left: f64,
    start: WallTime,
    end: WallTime,
}

impl TimeAxis {
    fn micros(&self) -> f64 {
        self.end.0.saturating_sub(self.start.0).max(1) as f64
    }

    fn x_of(&self, at: WallTime) -> f64 {
        self.left + LANE_WIDTH * (at.0 - self.start.0) as f64 / self.micros()
    }
}

/// Renders rows on an axis from `start` to `end`. Running steps extend to `end`.
pub fn timeline_svg(rows: &[TimelineRow], start: WallTime, end: WallTime) -> String {
    let depth = |row: &TimelineRow| row.path.matches('.').count() as f64;
    let indent = |row: &TimelineRow| INDENT * (depth(row) - rows.first().map_or(0.0, depth));
    let names: Vec<String> = rows.iter().map(row_name).collect();
    let widths = rows
        .iter()
        .zip(&names)
        .map(|(row, name)| indent(row) + width_of(name));
    let left = widths.fold(0.0, f64::max) + 30.0;
    let axis = TimeAxis { left, start, end };
    let height = AXIS_HEIGHT + ROW_HEIGHT * rows.len() as f64;

    let mut out = open_svg(left + LANE_WIDTH + DURATION_WIDTH + 20.0, height + 20.0);
    draw_axis(&mut out, &axis, height);
    for ((row, name), line) in rows.iter().zip(&names).zip(0_u32..) {
        let top = AXIS_HEIGHT + ROW_HEIGHT * f64::from(line);
        draw_row(&mut out, &axis, row, name, indent(row), top);
    }
    out.push_str("</g></svg>\n");
    out
}

fn row_name(row: &TimelineRow) -> String {
    let path = format_step_path(&row.path);
    let name = path.rsplit('.').next().unwrap_or_default();
    if row.label.is_empty() {
        name.to_owned()
    } else {
        format!("{name}: {}", row.label)
    }
}

fn draw_axis(out: &mut String, axis: &TimeAxis, height: f64) {
    out.push_str("<g class=\"axis\">\n");
    for tick in 0..=TICKS {
        let x = axis.left + LANE_WIDTH * tick as f64 / TICKS as f64;
        let time = format_span_short(Span((axis.micros() as u64) * tick / TICKS));
        let _ = writeln!(
            out,
            "<path d=\"M{x:.1} {AXIS_HEIGHT}V{height:.0}\"/><text x=\"{x:.1}\" y=\"14\" \
             text-anchor=\"middle\">{time}</text>"
        );
    }
    out.push_str("</g>\n");
}

fn draw_row(
    out: &mut String,
    axis: &TimeAxis,
    row: &TimelineRow,
    name: &str,
    indent: f64,
    top: f64,
) {
    let baseline = top + 16.0;
    let symbol = symbol(row.status);
    let path = escape_xml(&format_step_path(&row.path));
    let name = escape_xml(name);
    let status_label = display::node_status_label(row.status);
    let _ = write!(
        out,
        "<g><title>{path}: {status_label}</title>\
         <text x=\"{indent}\" y=\"{baseline:.1}\">{symbol} {name}</text>"
    );

    for bar in bars(row, axis.start, axis.end) {
        draw_bar(out, axis, &bar, top);
    }

    if let Some(started_at) = row.started_at {
        let duration = format_elapsed(started_at, row.ended_at.unwrap_or(axis.end));
        let x = axis.left + LANE_WIDTH + 8.0;
        let _ = write!(
            out,
            "<text class=\"note\" x=\"{x:.1}\" y=\"{baseline:.1}\">{duration}</text>"
        );
    }
    out.push_str("</g>\n");
}

fn draw_bar(out: &mut String, axis: &TimeAxis, bar: &Bar, top: f64) {
    let inset = if bar.class == IDLE_CLASS { 8.0 } else { 4.0 };
    // Keep very short attempts visible. The marker for earlier attempts has no duration at all.
    let width_min = if bar.class == EARLIER_ATTEMPTS_CLASS {
        8.0
    } else {
        1.5
    };
    let x = axis.x_of(bar.from);
    let y = top + inset;
    let width = f64::max(axis.x_of(bar.to) - x, width_min);
    let height = ROW_HEIGHT - 2.0 * inset;
    let _ = write!(
        out,
        "<rect class=\"bar {}\" x=\"{x:.1}\" y=\"{y:.1}\" width=\"{width:.1}\" \
         height=\"{height:.1}\"><title>{}</title></rect>",
        bar.class,
        escape_xml(&bar.tooltip)
    );
}

fn format_elapsed(from: WallTime, to: WallTime) -> String {
    format_span_short(Span(u64::try_from(to.0 - from.0).unwrap_or_default()))
}

/// The bars of a row: a marker for attempts from before a retry, then each attempt and the wait
/// before it.
fn bars(row: &TimelineRow, start: WallTime, now: WallTime) -> Vec<Bar> {
    let mut lane = Lane {
        bars: Vec::new(),
        idle_since: row.ready_at,
    };

    let mut earlier_attempts = Vec::new();
    for attempt in &row.attempts {
        let is_running = attempt.status == AttemptStatus::Running;
        let from = attempt.started_at;
        let to = if is_running {
            now
        } else {
            from.plus(attempt.duration)
        };
        let label = attempt_label(attempt);
        // An attempt from before the run was retried lies to the left of the axis.
        if is_running || to >= start {
            lane.add(attempt_class(attempt.status), from, to, &label);
        } else {
            earlier_attempts.push(format!("{label} {}", format_elapsed(from, to)));
        }
    }

    // Composites and other steps without attempts get one bar for their whole duration.
    if row.attempts.is_empty()
        && let Some(started_at) = row.started_at
    {
        let to = row.ended_at.unwrap_or(now);
        let label = display::node_status_label(row.status);
        lane.add(node_class(row.status), started_at, to, label);
    }

    if matches!(row.status, NodeStatus::Waiting | NodeStatus::Ready)
        && let Some(from) = lane.idle_since
    {
        lane.bars.push(Bar {
            class: IDLE_CLASS,
            from,
            to: now,
            tooltip: format!("waiting for {}", format_elapsed(from, now)),
        });
    }

    if !earlier_attempts.is_empty() {
        let marker = Bar {
            class: EARLIER_ATTEMPTS_CLASS,
            from: start,
            to: start,
            tooltip: format!("before the retry: {}", earlier_attempts.join(", ")),
        };
        lane.bars.insert(0, marker);
    }
    lane.bars
}

fn attempt_label(attempt: &AttemptRecord) -> String {
    let reason = attempt.reason.map(exit_reason).unwrap_or_default();
    let status = attempt_status_label(attempt.status);
    let label = format!("attempt {}: {status} {reason}", attempt.number);
    label.trim_end().to_owned()
}

fn attempt_class(status: AttemptStatus) -> &'static str {
    match status {
        AttemptStatus::Running => "running",
        AttemptStatus::Succeeded => "done",
        AttemptStatus::Cancelled => "cancelled",
        _ => "failed",
    }
}

fn node_class(status: NodeStatus) -> &'static str {
    match status {
        NodeStatus::Succeeded => "done",
        NodeStatus::Failed => "failed",
        NodeStatus::Cancelled => "cancelled",
        NodeStatus::Waiting | NodeStatus::Skipped => IDLE_CLASS,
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
