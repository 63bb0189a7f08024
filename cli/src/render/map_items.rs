//! Names of steps inside maps, with the text of their items: `square[1].work (b.csv)`.
//!
//! In a run log, a frame entry starts one item of a map and has its label (`b.csv`). The steps that
//! follow have only a dot path (`square.1.work`), so [`Items`] keeps a stack of the open frames.

use std::collections::HashMap;
use std::sync::Arc;

use dagmar_run_log::{FrameRecord, RunLogEntry};
use dagmar_types::step_path::{format_step_path, wildcard_path};

use super::text::{escaped, truncate_middle};

const ITEM_WIDTH_MAX: usize = 30;

/// The frames around the current entry of a run log.
#[derive(Debug, Default)]
pub struct Items {
    /// Outermost first.
    frames: Vec<OpenFrame>,
}

#[derive(Debug)]
struct OpenFrame {
    path: Arc<str>,
    label: Arc<str>,
    is_dropped: bool,
}

impl Items {
    /// Must be called with every entry of the run log, in order.
    pub fn push(&mut self, entry: &RunLogEntry) {
        if let RunLogEntry::Frame(frame @ FrameRecord { path, label, .. }) = entry {
            // No entry marks the end of a frame. Drop those that do not enclose the new one.
            self.frames.retain(|outer| is_below(path, &outer.path));
            self.frames.push(OpenFrame {
                path: path.clone(),
                label: label.clone(),
                is_dropped: frame.is_dropped(),
            });
        }
    }

    /// Formats the path of the current node.
    pub fn name(&self, path: &str) -> String {
        let mut texts = Vec::new();
        for frame in &self.frames {
            let label = &*frame.label;
            let index = frame.path.rsplit('.').next();
            // A label that equals the item's index adds nothing.
            if is_below(path, &frame.path) && !label.is_empty() && index != Some(label) {
                texts.push(item_text(label));
            }
            if frame.is_dropped && is_below(path, &frame.path) {
                texts.push("dropped".to_owned());
            }
        }
        let name = escaped(&format_step_path(path));
        if texts.is_empty() {
            name
        } else {
            format!("{name} ({})", texts.join(", "))
        }
    }
}

/// Maximum rows for one step across the items of a map, so that other steps stay visible.
pub const ROWS_PER_STEP: usize = 10;

/// Counts the rows of a table by their step, whichever item they belong to.
#[derive(Debug, Default)]
pub struct RowLimit {
    rows: HashMap<String, usize>,
}

impl RowLimit {
    /// Counts a row for the step at `path`; false if the step has reached its limit.
    pub fn try_add(&mut self, path: &str) -> bool {
        let Some(step) = item_wildcard_name(path) else {
            return true;
        };
        let rows = self.rows.entry(step).or_default();
        *rows += 1;
        *rows <= ROWS_PER_STEP
    }
}

/// `each[*].work` for `each.3.work`; None for a step outside of maps and loops.
pub fn item_wildcard_name(path: &str) -> Option<String> {
    let pattern = wildcard_path(path);
    (pattern != path).then(|| format_step_path(&pattern))
}

/// The label of an item, truncated in the middle: paths differ at their ends.
pub fn item_text(label: &str) -> String {
    truncate_middle(&escaped(label), ITEM_WIDTH_MAX)
}

/// Whether the dot path `path` is strictly inside `outer`, as `each.3.fit` is inside `each`.
pub fn is_below(path: &str, outer: &str) -> bool {
    path.strip_prefix(outer)
        .is_some_and(|rest| rest.starts_with('.'))
}

#[cfg(test)]
mod tests {
    use dagmar_run_log::NodeStatus;

    use super::*;

    #[test]
    fn a_step_is_named_with_the_items_around_it() {
        let mut items = Items::default();
        let enter = |items: &mut Items, path: &str, label: &str| {
            let path = path.into();
            let label = label.into();
            let status = NodeStatus::Failed;
            items.push(&RunLogEntry::Frame(FrameRecord {
                path,
                label,
                status,
                added: None,
            }));
        };

        enter(&mut items, "a.0", "south");
        enter(&mut items, "a.1", "north");
        enter(&mut items, "a.1.b.11", "x\u{1b}.csv");
        assert_eq!(
            items.name("a.1.b.11.w"),
            "a[1].b[11].w (north, x\\u{1b}.csv)"
        );
        assert_eq!(items.name("a.1.c"), "a[1].c (north)");
        assert_eq!(items.name("a"), "a");

        enter(&mut items, "n.3", "3");
        assert_eq!(items.name("n.3.w"), "n[3].w");
    }
}
