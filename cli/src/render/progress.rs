//! The status display of a running run: one line for each step, and one for the rest.

use dagmar_common::record::watch::{RunProgress, StepProgress};
use dagmar_common::record::{NodeStatus, RunState, RunSummary, display};
use dagmar_common::time::WallTime;

use super::Screen;
use super::screen::{StatusMark, mark_of_node, mark_of_run};
use super::text::{escaped, padded, truncate, width};

/// Screen lines not used for steps: the header, a pause, the totals and the cursor's line.
const RESERVED_LINES: usize = 5;
/// Widest column for step names; longer names are truncated.
const NAMES_WIDTH_MAX: usize = 32;

/// Number of steps that fit on a screen.
pub fn steps_that_fit(screen: &Screen) -> usize {
    screen.height.saturating_sub(RESERVED_LINES).max(1)
}

/// Renders the lines below the header, none wider than the screen.
pub fn lines(progress: &RunProgress, now: WallTime, screen: &Screen) -> Vec<String> {
    let names: Vec<String> = progress.steps.iter().map(name).collect();
    // Names take at most half of a narrow screen: the state after them matters more.
    let max_width = NAMES_WIDTH_MAX.min(screen.width / 2);
    let column = names.iter().map(|name| width(name)).max().unwrap_or(0).min(max_width);
    let mut lines: Vec<String> = progress
        .steps
        .iter()
        .zip(&names)
        .map(|(step, name)| line(step, name, column, now, screen))
        .collect();
    let summary = &progress.summary;
    if summary.state() == RunState::Paused {
        let line = format!("  {}: dagmar resume {}", escaped(&summary.reason), summary.run_id);
        lines.push(truncate(&line, screen.width));
    }
    if progress.omitted_step_count > 0 {
        let more = if progress.steps.is_empty() { "" } else { "more " };
        let (omitted, counts) = (progress.omitted_step_count, counts_text(summary));
        let steps = display::format_count(omitted, &format!("{more}step"));
        lines.push(truncate(&format!("  {steps}; of all {counts}"), screen.width));
    }
    lines
}

/// `square [3 of 4]`
fn name(step: &StepProgress) -> String {
    let name = escaped(&step.name);
    match step.frame_count {
        0 => name,
        frames => format!("{name} [{} of {frames}]", step.ended_frame_count),
    }
}

fn line(step: &StepProgress, name: &str, column: usize, now: WallTime, screen: &Screen) -> String {
    let mark = mark_of(step);
    let duration = step.duration.or_else(|| {
        let is_running = mark == mark_of_node(NodeStatus::Leased);
        step.started_at.filter(|_| is_running).map(|started_at| now.since(started_at))
    });
    let duration = duration.map(display::format_span_short).unwrap_or_default();
    let details = details(step);
    let symbol_width = if screen.has_symbols { 1 } else { 4 };
    let head = padded("", 2);
    let available = screen.width.saturating_sub(head.len() + symbol_width + 1);
    let mut body = padded(&truncate(name, column), column);
    if !duration.is_empty() || !details.is_empty() {
        body += &format!("  {duration:>6}");
    }
    if !details.is_empty() {
        body += &format!("  {details}");
    }
    let body = truncate(body.trim_end(), available);
    let symbol = screen.symbol(mark);
    // Measure without colour codes; the ASCII symbols differ in length.
    let plain = Screen { has_color: false, ..*screen }.symbol(mark);
    let gap = " ".repeat(symbol_width.saturating_sub(width(&plain)));
    format!("{head}{symbol}{gap} {body}")
}

/// A composite counts as running as soon as any of its items has started.
fn mark_of(step: &StepProgress) -> StatusMark {
    let has_started =
        step.frame_count > 0 && step.ended_frame_count + u32::from(step.counts.active > 0) > 0;
    match step.status {
        NodeStatus::Ready | NodeStatus::Waiting if has_started => mark_of_node(NodeStatus::Leased),
        status => mark_of_node(status),
    }
}

fn details(step: &StepProgress) -> String {
    let mut details = Vec::new();
    if step.counts.failed > 0 {
        details.push(format!("{} failed", step.counts.failed));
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
    details.join(", ")
}

/// `3 done, 1 failed, 2 running, 4 waiting`
pub fn counts_text(summary: &RunSummary) -> String {
    let active = if summary.state() == RunState::Interrupted { "interrupted" } else { "running" };
    let counts = &summary.counts;
    let parts = [
        (counts.succeeded, "done"),
        (counts.failed, "failed"),
        (counts.cancelled, "cancelled"),
        (counts.skipped, "skipped"),
        (counts.active, active),
        (counts.waiting, "waiting"),
    ];
    let nonzero = parts.iter().filter(|(count, _)| *count > 0);
    let nonzero: Vec<String> = nonzero.map(|(count, label)| format!("{count} {label}")).collect();
    if nonzero.is_empty() { "nothing yet".to_owned() } else { nonzero.join(", ") }
}

/// `✓ hello-1 done in 1.0s`
pub fn end_line(summary: &RunSummary, screen: &Screen) -> String {
    let mark = mark_of_run(summary.status);
    let duration = summary.ended_at.map_or_else(String::new, |ended| {
        format!(" in {}", display::format_span_short(ended.since(summary.submitted_at)))
    });
    let reason = match summary.reason.as_str() {
        "" => String::new(),
        same if same == mark.label => String::new(),
        reason => format!(": {}", escaped(reason)),
    };
    let (symbol, label) = (screen.symbol(mark), mark.label);
    format!("{symbol} {} {label}{duration}{reason}", summary.run_id)
}

#[cfg(test)]
mod tests {
    use dagmar_common::record::{NodeCounts, RunStatus};
    use dagmar_fixtures::{NOON, summary};

    use super::*;

    fn rendered(progress: &RunProgress, screen: Screen) -> String {
        let now = WallTime(NOON.0 + 1_500_000);
        lines(progress, now, &screen).join("\n")
    }

    #[test]
    fn steps_are_aligned_with_their_times() {
        assert_eq!(
            rendered(&dagmar_fixtures::progress(), Screen::plain()),
            "  ✓ extract            0.4s\n  ● square [3 of 4]    1.5s\n  ◐ total"
        );
        let ascii = Screen { has_symbols: false, ..Screen::plain() };
        assert_eq!(
            rendered(&dagmar_fixtures::progress(), ascii),
            "  ok   extract            0.4s\n  run  square [3 of 4]    1.5s\n  wait total"
        );
    }

    #[test]
    fn failures_retries_and_skips_are_labelled() {
        let mut progress = dagmar_fixtures::progress();
        progress.steps[0].status = NodeStatus::Leased;
        progress.steps[0].duration = None;
        progress.steps[0].attempt = 2;
        progress.steps[1].status = NodeStatus::Failed;
        progress.steps[1].counts = NodeCounts { failed: 1, ..NodeCounts::default() };
        progress.steps[2].status = NodeStatus::Skipped;
        progress.steps[2].reason = "upstream failed: square\u{1b}[2J".into();
        progress.omitted_step_count = 97;
        assert_eq!(
            rendered(&progress, Screen::plain()),
            "  ● extract            1.5s  attempt 2\n  ✗ square [3 of 4]          1 failed\n  \
             – total                    skipped: upstream failed: square\\u{1b}[2J\n  \
             97 more steps; of all 2 done, 1 running, 1 waiting"
        );
    }

    #[test]
    fn no_line_is_wider_than_its_screen() {
        let mut progress = dagmar_fixtures::progress();
        progress.steps[0].name = "a step with a very long name that goes on and on and on".into();
        progress.omitted_step_count = 5;
        for columns in [20, 31, 40, 80] {
            for has_symbols in [false, true] {
                let screen = Screen { width: columns, has_symbols, ..Screen::plain() };
                for line in lines(&progress, NOON, &screen) {
                    assert!(width(&line) <= columns, "{columns}: {line:?}");
                }
            }
        }
        let narrow = Screen { width: 40, ..Screen::plain() };
        for line in &lines(&progress, WallTime(NOON.0 + 1_500_000), &narrow)[..2] {
            assert!(line.ends_with('s'), "the time stays: {line:?}");
        }
        assert_eq!(steps_that_fit(&Screen { height: 1, ..Screen::plain() }), 1);
    }

    #[test]
    fn the_end_is_one_line() {
        let check = |status, expected: &str| {
            assert_eq!(end_line(&summary("hello-1", status), &Screen::plain()), expected);
        };
        check(RunStatus::Succeeded, "✓ hello-1 done in 1.2s");
        check(RunStatus::Failed, "✗ hello-1 failed in 1.2s");
        let mut stopped = summary("hello-1", RunStatus::Cancelled);
        stopped.reason = "cancelled by anna".to_owned();
        let line = end_line(&stopped, &Screen::plain());
        assert_eq!(line, "⊘ hello-1 cancelled in 1.2s: cancelled by anna");
    }
}
