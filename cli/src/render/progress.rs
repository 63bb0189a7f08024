//! The progress display of a run: a header, one line for each step, and a bar for each map.
//!
//! ```text
//! ● sweep-4  12s elapsed, 20s to 31s left
//!   ✓ extract    0.4s
//!   ● each     ━━━━━━━━━━──────────────   84/200  3 failed  14s left
//!   ◐ report
//! ```

mod throughput;

use std::collections::HashMap;
use std::sync::Arc;

use anstyle::{AnsiColor, Style};
use dagmar_run_log::eta::Eta;
use dagmar_run_log::watch::{RunProgress, StepProgress, select_steps};
use dagmar_run_log::{NodeStatus, RunState, RunStatus, RunSummary, display};
use dagmar_types::formatting::{format_count, format_span_short};
use dagmar_types::namespace::Namespace;
use dagmar_types::time::{Span, WallTime};

use self::throughput::Throughput;
use super::Screen;
use super::fields::nonzero_counts;
use super::map_items::is_below;
use super::screen::{StatusMark, mark_of_node, mark_of_run};
use super::suggestions::in_namespace;
use super::text::{escaped, padded, step_name, truncate, truncate_middle, width};
use crate::terminal;

/// Screen lines not used for steps: the header, a pause, the totals, the cursor's line, and one
/// line of earlier output.
const RESERVED_LINES: usize = 5;
/// Widest column for step names; longer names are truncated.
const NAME_WIDTH_MAX: usize = 32;
const BAR_WIDTH_MAX: usize = 24;
/// If labels such as `3 failed` would leave fewer columns for the bar, they are abbreviated.
const BAR_WIDTH_LABELLED_MIN: usize = 10;
/// A narrower bar is omitted.
const BAR_WIDTH_MIN: usize = 4;
/// Columns reserved after the count of a map, so that its bar keeps its width as labels appear.
const LABELS_WIDTH: usize = "  999 failed  1m10s left".len();
const SHORT_LABELS_WIDTH: usize = " x9 1m10s".len();

const PLAIN: Style = Style::new();
const DIM: Style = Style::new().dimmed();
const GREEN: Style = AnsiColor::Green.on_default();
const RED: Style = AnsiColor::Red.on_default();

/// Number of steps that fit on a screen.
pub fn steps_that_fit(screen: &Screen) -> usize {
    screen.height.saturating_sub(RESERVED_LINES).max(1)
}

/// Renders successive snapshots of one run.
#[derive(Debug, Default)]
pub struct ProgressView {
    /// The running maps on the screen, by their dot paths.
    maps: HashMap<Arc<str>, Throughput>,
    /// The longest name so far. It never shrinks, so the columns stay put as rows come and go.
    name_width: usize,
    /// The value of `--namespace`, which suggested commands repeat.
    namespace: Option<Namespace>,
}

impl ProgressView {
    pub fn new(namespace: Option<Namespace>) -> ProgressView {
        ProgressView {
            namespace,
            ..ProgressView::default()
        }
    }

    /// Renders the display, neither wider nor taller than the screen. An ended run has no header:
    /// [`end_line`] follows its steps.
    pub fn lines(
        &mut self,
        progress: RunProgress,
        eta: Option<Eta>,
        now: WallTime,
        screen: &Screen,
    ) -> Vec<String> {
        let summary = progress.summary.clone();
        let (rows, omitted) = select_rows(progress, steps_that_fit(screen));
        self.measure_maps(&rows, &summary, now);
        for step in &rows {
            self.name_width = self.name_width.max(width(&step_name(&step.name)));
        }

        let mut lines = Vec::new();
        if summary.status == RunStatus::Running {
            let slowest_map = rows
                .iter()
                .filter_map(|step| self.time_left(step, now))
                .max();
            let estimate = eta.and_then(|eta| estimate(eta, slowest_map, now));
            lines.push(header(&summary, estimate, now, screen));
        }

        // On a narrow screen, the state matters more than the name.
        let name_width = self.name_width.min(NAME_WIDTH_MAX).min(screen.width / 3);
        for step in &rows {
            let mut line = Line::marked("  ", mark_of(step), screen);
            let name = short_name(&step.name, name_width);
            line.push(PLAIN, &padded(&name, name_width));
            if step.is_map && step.frame_count > 0 {
                push_items(&mut line, step, self.time_left(step, now));
            } else {
                push_state(&mut line, step, now);
            }
            lines.push(line.finish());
        }

        for note in footnotes(&summary, omitted) {
            let mut line = Line::new(screen);
            line.push(PLAIN, &in_namespace(&note, self.namespace.as_ref()));
            lines.push(line.finish());
        }
        lines
    }

    fn time_left(&self, map: &StepProgress, now: WallTime) -> Option<Span> {
        let remaining = map.frame_count.saturating_sub(finished(map));
        self.maps.get(&map.name)?.time_left(remaining, now)
    }

    /// Updates the throughput of the running maps among `rows`, and forgets all other maps.
    fn measure_maps(&mut self, rows: &[StepProgress], summary: &RunSummary, now: WallTime) {
        let mut earlier = std::mem::take(&mut self.maps);
        // Drop the measurements during a pause, so that its idle time does not lower the rate.
        let is_active = summary.status == RunStatus::Running && summary.state() != RunState::Paused;
        for step in rows {
            // A map inside another map has no steady rate, because it takes turns with the maps in
            // the other items.
            let is_in_map = rows
                .iter()
                .any(|row| row.is_map && is_below(&step.name, &row.name));
            if is_active && step.is_map && !is_in_map && !step.status.has_ended() {
                let mut throughput = earlier.remove(&step.name).unwrap_or_default();
                throughput.observe(finished(step), summary.counts.active, now);
                self.maps.insert(step.name.clone(), throughput);
            }
        }
    }
}

/// The lines below the steps: why the run is waiting, and how many steps are not shown.
fn footnotes(summary: &RunSummary, omitted: u64) -> Vec<String> {
    let run = &summary.run_id;
    let mut notes = Vec::new();
    if summary.state() == RunState::Paused {
        let reason = escaped(&summary.reason);
        notes.push(format!("  {reason}: dagmar resume {run}"));
    }
    if summary.state() == RunState::Queued {
        notes.push(format!("  queued: dagmar why {run}"));
    }
    if omitted > 0 {
        let steps = format_count(omitted, "more step");
        notes.push(format!("  {steps} (total: {})", counts_text(summary)));
    }
    notes
}

/// Selects at most `limit` rows, each step followed by its nested maps, and counts the omitted steps.
fn select_rows(progress: RunProgress, limit: usize) -> (Vec<StepProgress>, u64) {
    let RunProgress {
        steps,
        omitted_step_count,
        mut nested_maps,
        ..
    } = progress;
    // Leave at least half of the rows to top-level steps.
    nested_maps.truncate(limit / 2);
    let (steps, omitted) = select_steps(steps.into_iter(), limit - nested_maps.len());
    let mut rows = Vec::new();
    for step in steps {
        let name = step.name.clone();
        rows.push(step);
        rows.extend(
            nested_maps
                .iter()
                .filter(|map| is_below(&map.name, &name))
                .cloned(),
        );
    }
    (rows, omitted_step_count + omitted)
}

/// Formats a dot path in at most `max` columns. Nested steps differ at the end, so that is kept.
pub(super) fn short_name(path: &str, max: usize) -> String {
    let name = step_name(path);
    if width(&name) <= max || !path.contains('.') {
        return truncate_middle(&name, max);
    }
    let mut suffixes = name.char_indices().map(|(start, _)| &name[start..]);
    format!(
        "…{}",
        suffixes
            .find(|suffix| width(suffix) < max)
            .unwrap_or_default()
    )
}

/// The items or branches (frames) that have succeeded or failed. Cancelled ones are not progress.
fn finished(step: &StepProgress) -> u32 {
    step.succeeded_frame_count
        .saturating_add(step.failed_frame_count)
}

/// `● sweep-4  12s elapsed, 20s to 31s left`
fn header(
    summary: &RunSummary,
    estimate: Option<String>,
    now: WallTime,
    screen: &Screen,
) -> String {
    let elapsed = format_seconds(now.since(summary.submitted_at));
    let estimate = match estimate {
        Some(text) if summary.hold.is_none() => format!(", {text}"),
        _ => String::new(),
    };
    let mut line = Line::marked("", mark_of_run(summary.status), screen);
    let name = summary.run_id.as_str();
    let mut times = format!("  {elapsed} elapsed{estimate}");
    if width(name) + width(&times) > line.available {
        times = format!("  {elapsed}{estimate}");
    }

    let name_width = line
        .available
        .saturating_sub(width(&times))
        .max(line.available / 3);
    line.push(PLAIN.bold(), &truncate_middle(name, name_width));
    line.push(PLAIN, &times);
    line.finish()
}

/// Formats the estimate from earlier runs, unless it has expired or a map will outlast it.
fn estimate(eta: Eta, slowest_map: Option<Span>, now: WallTime) -> Option<String> {
    let Eta::Between {
        earliest, latest, ..
    } = eta
    else {
        return Some("longer than usual".to_owned());
    };

    if latest.since(now) <= slowest_map.unwrap_or_default() {
        return None;
    }
    let [min, max] = [earliest, latest].map(|at| format_time_left(at.since(now)));
    Some(if earliest <= now {
        format!("up to {max} left")
    } else if min == max {
        format!("about {max} left")
    } else {
        format!("{min} to {max} left")
    })
}

/// In microseconds, the unit of [`Span`].
const SECOND: u64 = 1_000_000;

/// Formats a duration without fractions of a second, which would change with every redraw.
fn format_seconds(span: Span) -> String {
    match span.0 / SECOND {
        seconds @ 0..60 => format!("{seconds}s"),
        _ => format_span_short(span),
    }
}

/// Rounds up, so that unfinished work never has `0s` left.
fn format_time_left(span: Span) -> String {
    format_seconds(Span(span.0.saturating_add(SECOND - 1)))
}

/// `━━━━━━━━━━──────────────   84/200  3 failed  14s left`, or `━━───  84/200 ✗3 14s`
fn push_items(line: &mut Line<'_>, map: &StepProgress, time_left: Option<Span>) {
    let total = map.frame_count.to_string();
    let count = format!("{:>digits$}/{total}", finished(map), digits = total.len());
    // There is one gap before the bar and one before the count.
    let room_for_bar = |gap: &str, labels_width: usize| {
        line.available
            .saturating_sub(2 * gap.len() + count.len() + labels_width)
    };
    let has_full_labels = room_for_bar("  ", LABELS_WIDTH) >= BAR_WIDTH_LABELLED_MIN;
    let (gap, labels_width) = if has_full_labels {
        ("  ", LABELS_WIDTH)
    } else {
        (" ", SHORT_LABELS_WIDTH)
    };
    let bar_width = room_for_bar(gap, labels_width);

    if bar_width >= BAR_WIDTH_MIN {
        line.push(PLAIN, gap);
        push_bar(line, map, bar_width.min(BAR_WIDTH_MAX));
    }
    line.push(PLAIN, &format!("{gap}{count}"));
    match map.failed_frame_count {
        0 if map.reason.is_empty() => {}
        0 => line.push(PLAIN, &format!("{gap}{}", escaped(&map.reason))),
        failed if has_full_labels => line.push(RED, &format!("  {failed} failed")),
        failed if line.screen.has_symbols => line.push(RED, &format!(" ✗{failed}")),
        failed => line.push(RED, &format!(" !{failed}")),
    }

    if let Some(time) = time_left.map(format_time_left) {
        line.push(
            PLAIN,
            &format!("{gap}{time}{}", if has_full_labels { " left" } else { "" }),
        );
    }
}

/// The bar is full only when every item has finished, and has at least one red cell if any item has
/// failed. The map must have items.
fn push_bar(line: &mut Line<'_>, map: &StepProgress, bar_width: usize) {
    let cells = |items: u32| {
        let share = u64::from(items.min(map.frame_count)) * bar_width as u64;
        (share / u64::from(map.frame_count)) as usize
    };
    let failed = cells(map.failed_frame_count).max(usize::from(map.failed_frame_count > 0));
    let filled = cells(finished(map)).max(failed);
    let (full, empty) = if line.screen.has_symbols {
        ("━", "─")
    } else {
        ("#", "-")
    };

    line.push(GREEN, &full.repeat(filled - failed));
    line.push(RED, &full.repeat(failed));
    line.push(DIM, &empty.repeat(bar_width - filled));
}

/// The duration and details of a step without a bar: `1.5s  attempt 2`.
fn push_state(line: &mut Line<'_>, step: &StepProgress, now: WallTime) {
    let is_running = step.status == NodeStatus::Leased;
    let duration = match (step.duration, step.started_at) {
        (None, Some(started_at)) if is_running => Some(now.since(started_at)),
        (duration, _) => duration,
    };
    if let Some(duration) = duration {
        line.push(PLAIN, &format!("  {:>5}", format_span_short(duration)));
    }

    let mut details = Vec::new();
    if step.frame_count > 1 {
        details.push(format!("{}/{}", finished(step), step.frame_count));
    }
    if step.counts.failed > 0 && step.reason.is_empty() {
        details.push(format!("{} failed", step.counts.failed));
    }
    if step.is_cached {
        details.push("cached".to_owned());
    }
    if step.attempt > 1 {
        details.push(format!("attempt {}", step.attempt));
    }

    match step.status {
        NodeStatus::Skipped if step.reason.is_empty() => details.push("skipped".to_owned()),
        NodeStatus::Skipped => details.push(format!("skipped: {}", escaped(&step.reason))),
        _ if !step.reason.is_empty() => details.push(escaped(&step.reason)),
        _ => {}
    }

    if !details.is_empty() {
        line.push(PLAIN, &format!("  {}", details.join(", ")));
    }
}

/// A composite counts as running as soon as any of its items has started.
fn mark_of(step: &StepProgress) -> StatusMark {
    let has_started = finished(step) > 0 || step.counts.active > 0;
    match step.status {
        NodeStatus::Ready | NodeStatus::Waiting if has_started => mark_of_node(NodeStatus::Leased),
        status => mark_of_node(status),
    }
}

/// A line of styled text that is truncated at the width of the screen.
pub(super) struct Line<'a> {
    screen: &'a Screen,
    text: String,
    /// The columns that are still free.
    pub(crate) available: usize,
}

impl<'a> Line<'a> {
    pub fn new(screen: &'a Screen) -> Self {
        Line {
            screen,
            text: String::new(),
            available: screen.width,
        }
    }

    /// Starts a line with a status symbol. The ASCII symbols are padded to one width.
    pub fn marked(indent: &str, mark: StatusMark, screen: &'a Screen) -> Self {
        let symbol = screen.symbol(mark);
        let columns = if screen.has_symbols { 2 } else { "FAIL ".len() };
        let gap = " ".repeat(columns.saturating_sub(visible_width(&symbol)));
        let available = screen.width.saturating_sub(indent.len() + columns);
        Line {
            screen,
            text: format!("{indent}{symbol}{gap}"),
            available,
        }
    }

    pub fn push(&mut self, style: Style, text: &str) {
        if self.available == 0 || text.is_empty() {
            return;
        }
        let mut shown = truncate(text, self.available);
        if !self.screen.has_symbols {
            shown = shown.replace('…', "~");
        }
        self.available = self.available.saturating_sub(width(text));
        self.text += &self.screen.paint(style, &shown);
    }

    pub fn finish(self) -> String {
        self.text.trim_end().to_owned()
    }
}

/// The width of text without its colour codes.
fn visible_width(text: &str) -> usize {
    let mut parts = text.split('\u{1b}');
    let mut total = parts.next().map_or(0, width);
    // Each further part starts with the rest of a colour code, such as `[32m`.
    for part in parts {
        if let Some((_code, visible)) = part.split_once('m') {
            total += width(visible);
        }
    }
    total
}

/// The control sequence that erases the lines above the cursor. A line takes several rows if the
/// terminal has become narrower since the line was drawn.
pub fn erase(lines: &[String], screen: &Screen) -> String {
    let rows: usize = lines
        .iter()
        .map(|line| visible_width(line).div_ceil(screen.width))
        .sum();
    if rows == 0 {
        String::new()
    } else {
        terminal::trusted(&format!("\r\u{1b}[{rows}A\u{1b}[J"))
    }
}

/// `3 done, 1 failed, 2 running, 4 waiting`
pub fn counts_text(summary: &RunSummary) -> String {
    let active = if summary.state() == RunState::Interrupted {
        "interrupted"
    } else {
        "running"
    };

    let counts = &summary.counts;
    let nonzero = nonzero_counts([
        (counts.succeeded, "done"),
        (counts.failed, "failed"),
        (counts.cancelled, "cancelled"),
        (counts.skipped, "skipped"),
        (counts.active, active),
        (counts.waiting, "waiting"),
    ]);
    if nonzero.is_empty() {
        "nothing yet".to_owned()
    } else {
        nonzero.join(", ")
    }
}

/// `✓ hello-1 done in 1.0s`
pub fn end_line(summary: &RunSummary, screen: &Screen) -> String {
    let mark = super::runs::mark_of(summary);
    let duration = summary.ended_at.map_or_else(String::new, |ended| {
        format!(
            " in {}",
            format_span_short(ended.since(summary.submitted_at))
        )
    });
    let reason = match display::split_help(&summary.reason).0 {
        "" => String::new(),
        same if same == mark.label => String::new(),
        reason => format!(": {}", escaped(reason)),
    };

    let symbol = screen.symbol(mark);
    let label = mark.label;
    format!("{symbol} {} {label}{duration}{reason}", summary.run_id)
}

#[cfg(test)]
mod tests;
