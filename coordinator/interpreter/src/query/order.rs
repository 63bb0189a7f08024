//! Whether a running step and another one could have run in either order.

use std::iter;

use dagmar_types::collections::SortedSet;
use dagmar_types::graph::CompositeMode;

use crate::state::calls::Calls;
use crate::state::frame::FrameRow;
use crate::state::run::RunRow;

impl RunRow {
    /// Whether nothing makes the step at `row` wait for the one at the dot path `other`, nor that
    /// one for it. False if `other` is no longer a part of the run.
    ///
    /// A function counts as ordered with its calls, and a producer with the items of its stream.
    pub fn is_unordered_with(&self, row: u32, other: &str) -> bool {
        let frame_of = |row: u32| self.frames.get(self.nodes.get(row).frame);
        let composite_around = |row: &u32| {
            let frame = frame_of(*row);
            (!frame.is_root()).then(|| self.groups.get(frame.group).node)
        };
        let rows = Vec::from_iter(iter::successors(Some(row), composite_around));

        // The order is decided where the paths part. Keys of frames alternate with names of steps.
        let graph = &self.graph.graph;
        let mut parts = other.split('.');
        for &row in rows.iter().rev() {
            let frame = frame_of(row);
            if !frame.is_root() {
                let composite = self.composite(self.groups.get(frame.group));
                let key = parts.next().unwrap_or_default();
                if key != composite.frame_key(frame.item, frame.section) {
                    return self.is_unordered_with_frame(frame, key);
                }
            }

            let name = parts.next().unwrap_or_default();
            let Some(node) = graph.section(frame.section).find(name) else {
                return false;
            };
            let own = frame.node(row);
            if node != own {
                return !graph.node_precedes(frame.section, node, own)
                    && !graph.node_precedes(frame.section, own, node);
            }
        }
        false
    }

    /// Compares an open frame with the one of the same composite that has this key.
    fn is_unordered_with_frame(&self, frame: &FrameRow, key: &str) -> bool {
        let group = self.groups.get(frame.group);
        let number = key.parse::<u32>().ok();
        if let Some(calls) = &group.calls {
            return number.is_some_and(|other| calls.is_unordered_with(frame.item, other));
        }
        match &self.composite(group).mode {
            // The reducer follows all items, and its key is no number.
            CompositeMode::Map { reducer, .. } => {
                number.is_some() && *reducer != Some(frame.section)
            }
            CompositeMode::Parallel { .. } => true,
            CompositeMode::Loop { .. }
            | CompositeMode::Conditional { .. }
            | CompositeMode::Nested { .. }
            | CompositeMode::Dynamic { .. } => false,
        }
    }
}

impl Calls {
    /// A call follows the results that its function had received, and the calls that it was given.
    fn is_unordered_with(&self, running: u32, other: u32) -> bool {
        let Some(other_row) = self.rows.get(&other) else {
            return false;
        };
        // Only an earlier attempt of the function has made that call.
        if other_row.caller != self.row(running).caller {
            return false;
        }
        let Some(end) = &other_row.end else {
            return true;
        };

        let mut visited = SortedSet::new();
        let mut pending = vec![running];
        while let Some(frame) = pending.pop() {
            let row = self.row(frame);
            if frame == other || end.delivery < row.ends_seen {
                return false;
            }
            let producers = row.inputs.producers.iter();
            let frames = producers.filter_map(|key| self.frame_by_key.get(key).copied());
            pending.extend(frames.filter(|frame| visited.insert(*frame)));
        }
        true
    }
}
