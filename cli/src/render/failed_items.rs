//! The lines that list failed items above the progress display, as they fail.

use std::collections::HashMap;
use std::sync::Arc;

use anstyle::Style;
use dagmar_run_log::watch::StepChange;
use dagmar_run_log::{NodeStatus, display};

use super::Screen;
use super::map_items::{is_below, item_text};
use super::progress::{Line, short_name};
use super::screen::mark_of_node;
use super::text::{escaped, step_name, width};

/// The failures that are listed for each top-level step. Its row in the display counts them all.
const LISTED_MAX: usize = 10;
/// The last line of a log is omitted if fewer columns are left for it.
const LOG_WIDTH_MIN: usize = 12;

/// Collects failures inside maps and other composites. Top-level steps have rows of their own.
#[derive(Debug, Default)]
pub struct FailedItems {
    /// The paths of the listed failures, by top-level step. The first failure beyond [`LISTED_MAX`]
    /// is recorded too, so that [`Entry::LimitReached`] is reported only once.
    seen: HashMap<String, Vec<Arc<str>>>,
    pending: Vec<Entry>,
}

#[derive(Debug)]
enum Entry {
    Failure(StepChange),
    LimitReached { step: String },
}

impl FailedItems {
    /// Records a change if it is a final failure: an attempt that will be retried is not.
    pub fn push(&mut self, change: &StepChange) {
        // A path without a dot is a top-level step.
        let Some((step, _)) = change.path.split_once('.') else {
            return;
        };
        if change.status != NodeStatus::Failed {
            return;
        }

        let seen = self.seen.entry(step.to_owned()).or_default();
        if seen.len() > LISTED_MAX {
            return;
        }
        // Skip a composite that has failed because of a step inside it that is already listed.
        if seen.iter().any(|path| is_below(path, &change.path)) {
            return;
        }

        seen.push(change.path.clone());
        self.pending.push(if seen.len() > LISTED_MAX {
            Entry::LimitReached {
                step: step.to_owned(),
            }
        } else {
            Entry::Failure(change.clone())
        });
    }

    /// Renders the failures since the last call.
    pub fn take_lines(&mut self, screen: &Screen) -> Vec<String> {
        let render = |entry| match entry {
            Entry::Failure(change) => failure_line(&change, screen),
            Entry::LimitReached { step } => {
                let mut line = Line::new(screen);
                let text = format!("  more failures in {} not shown", step_name(&step));
                line.push(Style::new().dimmed(), &text);
                line.finish()
            }
        };
        self.pending.drain(..).map(render).collect()
    }
}

/// `✗ each[3].fit (b.csv)  exit 1  ValueError: empty file`
fn failure_line(change: &StepChange, screen: &Screen) -> String {
    let attempt = change.ended.as_ref();
    let mut cause = match (attempt.and_then(|attempt| attempt.reason), &*change.reason) {
        (Some(reason), _) => display::exit_reason(reason),
        (None, "") => "failed".to_owned(),
        (None, reason) => escaped(reason),
    };

    if change.attempt > 1 {
        cause += &format!(", attempt {}", change.attempt);
    }
    let mut line = Line::marked("", mark_of_node(NodeStatus::Failed), screen);
    let name_width = line
        .available
        .saturating_sub(width(&cause) + 2)
        .max(line.available / 2);
    let mut name = short_name(&change.path, name_width);

    // Show the item unless it only repeats its index, which is the `3` in `each.3.fit`.
    let index = change.path.rsplit('.').nth(1);
    if !change.item.is_empty() && index != Some(&*change.item) {
        let with_item = format!("{name} ({})", item_text(&change.item));
        if width(&with_item) <= name_width {
            name = with_item;
        }
    }

    line.push(Style::new(), &format!("{name}  {cause}"));
    let last_line = attempt.map_or("", |attempt| attempt.last_line.trim());
    if !last_line.is_empty() && line.available >= LOG_WIDTH_MIN {
        line.push(Style::new().dimmed(), &format!("  {}", escaped(last_line)));
    }
    line.finish()
}

#[cfg(test)]
mod tests {
    use dagmar_fixtures::NOON;
    use dagmar_run_log::AttemptStatus;
    use dagmar_run_log::watch::AttemptEnd;
    use dagmar_types::ids::LogIndex;
    use dagmar_types::lease::ExitReason;
    use dagmar_types::time::Span;

    use super::*;

    fn failed(path: &str) -> StepChange {
        StepChange {
            at: NOON,
            path: path.into(),
            status: NodeStatus::Failed,
            attempt: 1,
            ended: Some(AttemptEnd {
                number: 1,
                status: AttemptStatus::Failed,
                reason: Some(ExitReason::Code(1)),
                duration: Span::from_millis(204),
                last_line: "ValueError: \u{1b}[2J\n".into(),
                is_cached: false,
            }),
            reason: "".into(),
            item: "3".into(),
            index: LogIndex(0),
        }
    }

    fn rendered(changes: impl IntoIterator<Item = StepChange>, screen: Screen) -> Vec<String> {
        let mut items = FailedItems::default();
        for change in changes {
            items.push(&change);
        }
        let lines = items.take_lines(&screen);
        assert_eq!(
            items.take_lines(&screen),
            [""; 0],
            "a failure is printed once"
        );
        lines
    }

    #[test]
    fn only_final_failures_inside_composites_are_listed() {
        let without_attempt = |path, reason: &str| StepChange {
            ended: None,
            reason: reason.into(),
            ..failed(path)
        };

        let changes = [
            StepChange {
                status: NodeStatus::Ready,
                attempt: 2,
                ..failed("each.3.fit")
            },
            StepChange {
                attempt: 2,
                ..failed("each.3.fit")
            },
            StepChange {
                item: "b.csv".into(),
                ..failed("each.3.files.1.load")
            },
            without_attempt("each.3.files", "1 of 2 items failed"),
            without_attempt("each.3.folds", "parameter `k` is not a list"),
            failed("report"),
        ];
        assert_eq!(
            rendered(changes, Screen::plain()),
            [
                "✗ each[3].fit  exit 1, attempt 2  ValueError: \\u{1b}[2J",
                "✗ each[3].files[1].load (b.csv)  exit 1  ValueError: \\u{1b}[2J",
                "✗ each[3].folds  parameter `k` is not a list",
            ]
        );
    }

    #[test]
    fn many_failures_neither_flood_the_screen_nor_hide_another_map() {
        let many = (0..10_000).map(|item| failed(&format!("each.{item}.fit")));
        let lines = rendered(many.chain([failed("other.3.fit")]), Screen::plain());
        assert_eq!(lines.len(), LISTED_MAX + 2);
        assert_eq!(lines[LISTED_MAX], "  more failures in each not shown");
        assert!(lines[LISTED_MAX + 1].starts_with("✗ other[3].fit"));
    }

    #[test]
    fn a_narrow_screen_keeps_the_name_and_the_cause() {
        let change = StepChange {
            item: "2025-11-20.csv".into(),
            ..failed("each.3.fit")
        };
        let screen = Screen {
            width: 30,
            has_symbols: false,
            ..Screen::plain()
        };
        assert_eq!(rendered([change], screen), ["FAIL each[3].fit  exit 1"]);
    }
}
