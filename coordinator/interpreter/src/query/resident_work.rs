//! Whether a run has more work for a function that has resident processes.
//!
//! When such a process is idle, the worker asks the leader whether to end it. The search is bounded,
//! and answers yes when it gives up: that only keeps the process for longer.

use dagmar_types::graph::CompositeMode;
use dagmar_types::ids::SectionNo;
use dagmar_types::limits::RESIDENT_SEARCH_ROWS_MAX;

use crate::state::call_index::CallIndex;
use crate::state::composite::GroupRow;
use crate::state::run::RunRow;

impl RunRow {
    pub fn may_call(&self, function: &str) -> bool {
        let index = self
            .graph
            .calls
            .get_or_init(|| CallIndex::of(&self.graph.graph));
        // Both frames and nodes count towards the limit of the search.
        let mut examined = 0;
        for frame in self.frames.iter() {
            examined += 1;
            if examined > RESIDENT_SEARCH_ROWS_MAX {
                return true;
            }
            if frame.is_free() {
                continue;
            }

            for node_no in index.nodes(function, frame.section) {
                examined += 1;
                if examined > RESIDENT_SEARCH_ROWS_MAX
                    || self.has_call_ahead(frame.row(node_no), function, index)
                {
                    return true;
                }
            }
        }
        false
    }

    /// Whether the node at `row`, which `index` lists for the function, can still lead to a call.
    fn has_call_ahead(&self, row: u32, function: &str, index: &CallIndex) -> bool {
        let node = self.nodes.get(row);
        if node.status.has_ended() {
            return false;
        }
        if self.task_of(row).is_some() {
            return true;
        }

        // The node is a composite, which has a group of frames once it has started.
        let Some(group) = node.group() else {
            return true;
        };
        // A function that still runs can call anything.
        if self.groups.get(group).calls.is_some() {
            return true;
        }
        // `may_call` visits the open frames anyway, so only the future ones matter here.
        self.future_sections(self.groups.get(group))
            .any(|section| index.nodes(function, section).next().is_some())
    }

    /// The sections of the frames that a running composite may still open.
    pub fn future_sections(&self, group: &GroupRow) -> impl Iterator<Item = SectionNo> {
        let end = match self.mode(group) {
            _ if group.is_truncated() => group.next,
            CompositeMode::Parallel { .. } => group.count,
            // All items or iterations run the same section, so the next frame is enough.
            CompositeMode::Loop { max_iterations, .. } => (group.next + 1).min(*max_iterations),
            _ => (group.next + 1).min(group.count),
        };
        let frames = (group.next..end).chain(group.retried.iter().copied());
        let gains_items =
            group.calls.is_none() && group.added.as_ref().is_some_and(|added| !added.is_closed);
        frames
            .chain(group.first_queued())
            .map(move |frame| self.body(group, frame))
            .chain(gains_items.then_some(group.body))
    }
}
