//! The report of a failed run in about 15 lines: failed steps, last lines, next command.
//!
//! `dagmar show` prints it, and so does the end of a run. A map can have thousands of failed items,
//! so only a few failures are kept, and different steps are preferred to more items of one step.

use std::collections::HashSet;

use dagmar_run_log::failures::{FailedStep, FailureFinder};
use dagmar_run_log::{AttemptRecord, AttemptStatus, NodeRecord, NodeStatus, RunLogEntry, display};
use dagmar_runs::retry::MAY_HAVE_RUN;
use dagmar_types::error::shell_quote;
use dagmar_types::formatting::format_count;
use dagmar_types::step_path::format_step_path;

use super::Screen;
use super::map_items::Items;
use super::scratch_files::ScratchReport;
use super::text::{self, escaped, truncate, truncate_middle, wrapped};

/// Failed steps that are listed.
const STEPS_MAX: usize = 5;
const NAME_WIDTH_MIN: usize = 30;
/// Lines for the listed steps and their output.
const STEP_LINES: usize = 10;

/// The rows on the screen of one line of output.
type WrappedLine = Vec<String>;

/// Collects the first failed steps of a run log, and counts the rest.
#[derive(Debug, Default)]
pub struct Failures {
    finder: FailureFinder,
    shown: Vec<NamedStep>,
    /// All failed steps, including those that are shown.
    count: u64,
    /// The failed steps in calls whose functions have succeeded. They are not part of `count`.
    caught_count: u64,
    /// Whether those steps are instead listed like any other.
    includes_caught: bool,
    is_output_shown: bool,
    /// The first warning, with the name of its step.
    first_warning: Option<String>,
    /// The first map that has succeeded although items failed.
    first_tolerant_map: Option<NamedStep>,
    scratch: ScratchReport,
    items: Items,
}

#[derive(Debug)]
struct NamedStep {
    /// The step's path with the text of its item.
    name: String,
    node: NodeRecord,
    /// Inside a composite that has succeeded nevertheless.
    is_tolerated: bool,
}

impl NamedStep {
    fn new(failure: FailedStep) -> Self {
        let is_tolerated = failure.is_tolerated();
        let mut items = Items::default();
        for outer in failure.frames {
            items.push(&RunLogEntry::Frame(outer.frame));
        }
        NamedStep {
            name: items.name(&failure.node.path),
            node: failure.node,
            is_tolerated,
        }
    }
}

impl Failures {
    /// For a user who has asked about one step, and so wants to see even a caught failure.
    pub fn including_caught() -> Self {
        Failures {
            includes_caught: true,
            ..Failures::default()
        }
    }

    pub fn push(&mut self, entry: &RunLogEntry) {
        self.items.push(entry);
        if let RunLogEntry::Node(node) = entry {
            self.scratch.push(node);
        }
        if let RunLogEntry::Node(node) = entry
            && node.has_warning()
        {
            let name = self.items.name(&node.path);
            self.first_warning
                .get_or_insert_with(|| format!("{name}  {}", escaped(&node.reason)));
        } else if let RunLogEntry::Node(node) = entry
            && has_tolerated_failures(node)
            && self.first_tolerant_map.is_none()
        {
            let name = self.items.name(&node.path);
            self.first_tolerant_map = Some(NamedStep {
                name,
                node: node.clone(),
                is_tolerated: true,
            });
        }

        let mut found = Vec::new();
        self.finder.push(entry, &mut |failure| found.push(failure));
        for failure in found {
            self.add(failure);
        }
    }

    fn add(&mut self, failure: FailedStep) {
        // The run would have ended in the same way without a dropped call or item.
        if failure.frames.iter().any(|outer| outer.frame.is_dropped()) {
            return;
        }
        if is_caught(&failure) && !self.includes_caught {
            self.caught_count += failure.count;
            return;
        }
        self.count += failure.count;
        if self.shown.len() < STEPS_MAX {
            self.shown.push(NamedStep::new(failure));
        } else if let Some(index) = self.index_to_replace(&failure.node.path) {
            self.shown[index] = NamedStep::new(failure);
        }
    }

    /// The entry of the full list that gives way to the failure at `path`: the last one that is
    /// merely another item of a step listed before it. None if the step of `path` is itself listed.
    fn index_to_replace(&self, path: &str) -> Option<usize> {
        let steps: Vec<String> = self
            .shown
            .iter()
            .map(|shown| step_of(&shown.node.path))
            .collect();
        if steps.contains(&step_of(path)) {
            return None;
        }
        (1..steps.len()).rfind(|&index| steps[..index].contains(&steps[index]))
    }

    /// The first listed step whose outcome is unknown. Such a step may have run and is not
    /// idempotent, so a retry repeats it only if `--step` names it.
    pub fn first_unknown_step(&self) -> Option<String> {
        let is_unknown = |failure: &&NamedStep| {
            let last = failure.node.attempts.last();
            last.is_some_and(|attempt| attempt.status == AttemptStatus::Unknown)
                || &*failure.node.reason == MAY_HAVE_RUN
        };
        let first = self.shown.iter().find(is_unknown)?;
        Some(format_step_path(&first.node.path))
    }

    /// Keeps only the first failed item of each step, which leaves more lines for its output.
    pub fn keep_first_items(&mut self) {
        let mut steps = HashSet::new();
        for failure in std::mem::take(&mut self.shown) {
            if steps.insert(step_of(&failure.node.path)) {
                self.shown.push(failure);
            }
        }
    }

    /// Keeps only the error of each step, for a user who has just seen its whole output.
    pub fn keep_error_lines(&mut self) {
        self.is_output_shown = true;
    }

    /// Renders the report; empty if there is nothing to say. `run` is the reference for hints.
    pub fn lines(mut self, run: &str, screen: &Screen) -> Vec<String> {
        if let Some(failure) = self.finder.finish() {
            self.add(failure);
        }

        let mut lines = Vec::new();
        if self.caught_count > 0 {
            let failures = format_count(self.caught_count, "failure");
            lines.push(format!(
                "  calls  {failures} handled by the calling function"
            ));
        }
        if let Some(warning) = &self.first_warning {
            lines.extend(wrapped(warning, "  ", screen.width));
        }

        // Tolerated failures go last, since they are not why the run has failed.
        self.shown.sort_by_key(|failure| failure.is_tolerated);
        let Some(first) = self.shown.first() else {
            lines.extend(self.scratch.lines(run));
            return lines;
        };
        let outputs: Vec<Vec<WrappedLine>> = self
            .shown
            .iter()
            .map(|step| last_lines(&step.node, self.is_output_shown, screen))
            .collect();
        lines.push(String::new());
        for ((failure, output), share) in self.shown.iter().zip(&outputs).zip(shares(&outputs)) {
            lines.push(headline(failure, screen.width));
            lines.extend(tail(output, share));
            if let Some((_, help)) = failure.node.reason.split_once(display::HELP_SEPARATOR) {
                // A command that starts its own line is less likely to be broken.
                for clause in help.split_inclusive("; ") {
                    lines.extend(wrapped(&escaped(clause.trim_end()), "  ", screen.width));
                }
            }
        }

        let more = self.count.saturating_sub(self.shown.len() as u64);
        if more > 0 {
            lines.push(format!("  and {}", format_count(more, "more failed step")));
        }

        if let Some(map) = &self.first_tolerant_map {
            lines.push(headline(map, screen.width));
        }
        lines.push(String::new());
        lines.extend(self.scratch.lines(run));
        if first
            .node
            .attempts
            .iter()
            .any(|attempt| attempt.logs().next().is_some())
        {
            let step = shell_quote(&format!("{run}/{}", format_step_path(&first.node.path)));
            lines.push(format!("  logs   dagmar logs {step}"));
        }
        lines
    }
}

/// Whether the step is in a call whose function has succeeded nevertheless.
fn is_caught(failure: &FailedStep) -> bool {
    failure
        .frames
        .iter()
        .any(|outer| outer.frame.is_call() && outer.composite_status == NodeStatus::Succeeded)
}

/// Whether `node` is a composite that has succeeded although items failed. Its reason then says so:
/// "1 of 3 items failed (allowed)".
fn has_tolerated_failures(node: &NodeRecord) -> bool {
    node.status == NodeStatus::Succeeded && node.frame_count > 0 && !node.reason.is_empty()
}

/// How many screen rows each step gets for its output. [`STEP_LINES`] is divided evenly, and a step
/// that needs fewer rows leaves the rest to the others.
fn shares(outputs: &[Vec<WrappedLine>]) -> Vec<usize> {
    let needs: Vec<usize> = outputs
        .iter()
        .map(|lines| lines.iter().map(Vec::len).sum())
        .collect();
    let mut shares = vec![0; outputs.len()];
    // Each step has used one line for its headline. Deal out the rest one at a time.
    for _ in outputs.len()..STEP_LINES {
        let unsatisfied = (0..outputs.len()).filter(|at| shares[*at] < needs[*at]);
        let Some(next) = unsatisfied.min_by_key(|at| shares[*at]) else {
            break;
        };
        shares[next] += 1;
    }
    shares
}

/// The last lines in at most `rows` rows. A line that fits only partly keeps its start.
fn tail(lines: &[WrappedLine], mut rows: usize) -> Vec<String> {
    let mut kept = Vec::new();
    for line in lines.iter().rev() {
        kept.push(&line[..line.len().min(rows)]);
        rows = rows.saturating_sub(line.len());
    }
    kept.into_iter().rev().flatten().cloned().collect()
}

/// The name that a step has in all items: `map.work` for `map.3.work`.
fn step_of(path: &str) -> String {
    // A dot path alternates between step names and item indices or branch names.
    path.split('.').step_by(2).collect::<Vec<_>>().join(".")
}

/// `square[1].work (b.csv) exit 1 attempt 2, after 0.2s on here`. A long name is truncated in the
/// middle, so that the item and the reason stay visible.
fn headline(NamedStep { name, node, .. }: &NamedStep, width: usize) -> String {
    let mut reason = escaped(&display::failure_reason(node));
    // Advice gets lines of its own, where it is not cut off.
    reason.truncate(reason.find(display::HELP_SEPARATOR).unwrap_or(reason.len()));
    // The indent and the gap before the reason take two columns each, and a final ellipsis one.
    let name_width = width
        .saturating_sub(text::width(&reason) + 5)
        .max(NAME_WIDTH_MIN);
    let mut line = format!("  {}  {reason}", truncate_middle(name, name_width));
    if let Some(last) = node.attempts.last() {
        line += &format!("  {}", attempt_details(last));
    }
    truncate(&line, width)
}

/// `attempt 2, after 0.2s on here`
fn attempt_details(last: &AttemptRecord) -> String {
    let mut details = Vec::new();
    if last.number > 1 {
        details.push(format!("attempt {}", last.number));
    }

    let mut ending = Vec::new();
    if let Some(duration) = display::format_attempt_duration(last.status, last.duration) {
        ending.push(format!("after {duration}"));
    }
    if last.ranks.len() > 1 {
        ending.push(format!("on {} nodes", last.ranks.len()));
    } else if !last.worker.is_empty() {
        ending.push(format!("on {}", escaped(&last.worker)));
    }
    if !ending.is_empty() {
        details.push(ending.join(" "));
    }
    details.join(", ")
}

fn last_lines(node: &NodeRecord, is_output_shown: bool, screen: &Screen) -> Vec<WrappedLine> {
    let Some(last) = node.attempts.last() else {
        return Vec::new();
    };
    let text = if is_output_shown {
        last.error_line()
    } else {
        &last.last_lines
    };
    let written = text.lines().filter(|line| !line.trim().is_empty());
    let mut lines: Vec<WrappedLine> = written
        .map(|line| wrapped(&escaped(line.trim_end()), "  | ", screen.width))
        .collect();
    let missing = display::missing_output(last);
    if !missing.is_empty() {
        lines.push(wrapped(&missing, "  ! ", screen.width));
    }
    lines
}

#[cfg(test)]
mod tests {
    use dagmar_run_log::{AttemptRecord, AttemptStatus, FrameRecord, RepeatedFrames};
    use dagmar_types::lease::{ExitReason, LogRange};

    use super::*;

    #[test]
    fn a_line_that_fits_only_partly_keeps_its_start() {
        let lines = [
            vec!["old".to_owned()],
            vec!["cause".to_owned(), "advice".to_owned()],
        ];
        assert_eq!(tail(&lines, 1), ["cause"]);
        assert_eq!(tail(&lines, 3), ["old", "cause", "advice"]);
    }

    fn rendered(entries: &[RunLogEntry], screen: Screen) -> Vec<String> {
        let mut failures = Failures::default();
        for entry in entries {
            failures.push(entry);
        }
        failures.lines("hello-3", &screen)
    }

    #[test]
    fn the_failed_step_shows_its_last_lines_escaped() {
        assert_eq!(
            rendered(&dagmar_fixtures::entries(), Screen::plain()).join("\n"),
            "\n  square[1].work (2)  exit 1  after 0.2s on here\n  | Traceback:\n  \
             |   square.py:7\\u{1b}[2J\n  | ValueError: cannot parse row 2\n"
        );
    }

    #[test]
    fn a_million_failures_are_at_most_fifteen_lines() {
        let text: String = (0..40).map(|number| format!("line {number}\n")).collect();
        let log = Some(LogRange::default());
        let attempt = AttemptRecord {
            log,
            ..dagmar_fixtures::attempt(2, Some(ExitReason::TimeLimit), &text)
        };
        let failed = dagmar_fixtures::node("work", NodeStatus::Failed);
        let node = NodeRecord {
            attempts: vec![attempt],
            ..failed
        };
        let repeated = RepeatedFrames {
            composite: "m".into(),
            first_index: 0,
            count: 1_000_000,
            labels: Vec::new(),
            status: NodeStatus::Failed,
            nodes: vec![node.clone()],
        };
        let mut entries = vec![RunLogEntry::Repeated(repeated)];
        entries.extend((0..9).map(|_| RunLogEntry::Node(node.clone())));
        let lines = rendered(
            &entries,
            Screen {
                width: 40,
                ..Screen::plain()
            },
        );
        assert_eq!(lines.len(), 14);
        assert!(
            lines
                .iter()
                .all(|line| super::super::text::width(line) <= 48),
            "{lines:#?}"
        );
        assert_eq!(lines[1], "  m[0].work  time limit  attempt 2, aft…");
        assert_eq!(lines[4], "  | line 39");
        assert_eq!(lines[11], "  and 1000004 more failed steps");
        assert_eq!(lines[13], "  logs   dagmar logs 'hello-3/m[0].work'");
    }

    #[test]
    fn another_step_is_not_hidden_by_the_items_of_a_map() {
        let failed = |path: &str| {
            let attempts = vec![dagmar_fixtures::attempt(1, Some(ExitReason::Code(3)), "")];
            RunLogEntry::Node(NodeRecord {
                attempts,
                ..dagmar_fixtures::node(path, NodeStatus::Failed)
            })
        };

        let mut entries: Vec<_> = (0..9)
            .map(|item| failed(&format!("prepare-data.{item}.download-the-archive")))
            .collect();
        entries.push(failed("publish"));
        let lines = rendered(
            &entries,
            Screen {
                width: 44,
                ..Screen::plain()
            },
        );
        assert!(
            lines[1].contains("data[0]") && lines[1].contains("exit 3"),
            "{lines:#?}"
        );
        assert!(lines[5].starts_with("  publish  exit 3"), "{lines:#?}");
        assert_eq!(lines[6], "  and 5 more failed steps");
    }

    #[test]
    fn allowed_failures_come_last_and_are_called_so() {
        let reason = "1 of 3 items failed (allowed)".into();
        let map = dagmar_fixtures::node("m", NodeStatus::Succeeded);
        let failed = |path| dagmar_fixtures::node(path, NodeStatus::Failed);
        let nodes = [
            NodeRecord {
                frame_count: 3,
                reason,
                ..map
            },
            failed("m.1.a"),
            failed("z"),
        ];
        let mut entries = Vec::from(nodes.map(RunLogEntry::Node));
        let item = FrameRecord {
            path: "m.1".into(),
            label: "".into(),
            status: NodeStatus::Failed,
            added: None,
        };
        entries.insert(1, RunLogEntry::Frame(item));
        let lines = rendered(&entries, Screen::plain());
        assert!(
            lines[1].starts_with("  z  ") && lines[2].starts_with("  m[1].a  "),
            "{lines:#?}"
        );
        assert_eq!(lines[3], "  m  1 of 3 items failed (allowed)");
    }

    #[test]
    fn a_lost_step_shows_its_reason_and_no_duration() {
        let attempt = AttemptRecord {
            status: AttemptStatus::Lost,
            ..dagmar_fixtures::attempt(2, None, "")
        };
        let reason = "crash limit".into();
        let failed = dagmar_fixtures::node("a", NodeStatus::Failed);
        let node = NodeRecord {
            reason,
            attempts: vec![attempt],
            ..failed
        };
        let lines = rendered(&[RunLogEntry::Node(node)], Screen::plain());
        assert_eq!(lines[1], "  a  crash limit  attempt 2, on here");
    }

    #[test]
    fn a_composite_that_failed_by_itself_is_named() {
        let reason = "`items` is a number, not a list".into();
        let map = NodeRecord {
            frame_count: 0,
            reason,
            ..dagmar_fixtures::node("m", NodeStatus::Failed)
        };
        let lines = rendered(&[RunLogEntry::Node(map)], Screen::plain());
        assert_eq!(lines[1], "  m  `items` is a number, not a list");
        assert!(rendered(&[], Screen::plain()).is_empty());
    }

    #[test]
    fn several_failed_steps_share_the_lines() {
        let failed = |path: &str, lines: usize| {
            let text: String = (1..=lines)
                .map(|number| format!("{path} {number}\n"))
                .collect();
            let attempts = vec![dagmar_fixtures::attempt(
                1,
                Some(ExitReason::Code(1)),
                &text,
            )];
            let node = dagmar_fixtures::node(path, NodeStatus::Failed);
            RunLogEntry::Node(NodeRecord { attempts, ..node })
        };

        let output = |entries: &[RunLogEntry]| -> Vec<String> {
            let lines = rendered(entries, Screen::plain());
            lines
                .iter()
                .filter_map(|line| line.strip_prefix("  | "))
                .map(str::to_owned)
                .collect()
        };

        let mut entries = vec![failed("a", 9), failed("b", 1), failed("c", 9)];
        assert_eq!(
            output(&entries),
            ["a 7", "a 8", "a 9", "b 1", "c 7", "c 8", "c 9"]
        );

        entries.extend([failed("d", 9), failed("e", 9)]);
        assert_eq!(output(&entries), ["a 9", "b 1", "c 9", "d 9", "e 9"]);
    }
}
