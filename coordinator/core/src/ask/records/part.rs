//! The records of one part of a run: a step or an item, with everything nested in it.

use std::iter;
use std::sync::Arc;

use dagmar_common::graph::NodeKind;
use dagmar_common::record::{NodeStatus, RunLogEntry};
use dagmar_common::view::View;

use super::{Block, Items, Level, Next, NodeRecords, Source};
use crate::rules::again::Part;
use crate::state::State;
use crate::state::node::NONE;
use crate::state::run::RunRow;

impl RunRow {
    pub(crate) fn part(&self, state: &State, part: Part) -> Vec<RunLogEntry> {
        let (first, level) = match part {
            Part::Step(row) => {
                let node = self.nodes.get(row);
                let frame = self.frames.get(node.frame);
                let source = Source::Open { first: frame.first };
                let mut block = Block::new(source, frame.section, frame.indices.clone());
                block.around = self.around(node.frame);
                let record = self.node_record(state, &mut block, frame.node(row));
                let has_frames =
                    matches!(self.kind(row), NodeKind::Composite(_)) && node.link != NONE;
                let items = has_frames.then(|| Level::Items(self.items(node.link)));
                (Some(RunLogEntry::Node(record)), items)
            }
            Part::Item { group, item } => {
                match (Items { next: item, ..self.items(group) }).step(state, self) {
                    Some(Next::Frame(frame, block)) => {
                        (Some(RunLogEntry::Frame(frame)), Some(Level::Block(block)))
                    }
                    Some(Next::Alike(alike)) => (Some(RunLogEntry::Alike(alike)), None),
                    None => (None, None),
                }
            }
        };
        let stack = level.into_iter().collect();
        let inside = NodeRecords { state, run: self, begun: None, stack };
        first.into_iter().chain(iter::once(inside).flatten()).collect()
    }

    /// Whether an ended item makes its map fail.
    pub(crate) fn has_failed(&self, group: u32, item: u32) -> bool {
        let row = self.groups.get(group);
        row.past_from(item).is_some_and(|past| {
            let source = Source::Past { block: past.block, ended: None };
            self.frame_status(source, self.body(row, item)) == NodeStatus::Failed
        })
    }

    fn items(&self, group: u32) -> Items {
        let row = self.groups.get(group);
        let around = self.around(self.nodes.get(row.node).frame);
        Items::new(self, group, around.iter().chain([&row.seen]).cloned().collect())
    }

    /// Views of the composites that enclose a frame, outermost first.
    fn around(&self, mut frame: u32) -> Arc<[View]> {
        let mut views = Vec::new();
        while self.frames.get(frame).group != NONE {
            let row = self.frames.get(frame);
            let group = self.groups.get(row.group);
            let given = group.given_to(row.item, self.composite(group).is_loop());
            views.extend(Some(given).filter(|given| !given.is_empty()));
            views.push(group.seen.clone());
            frame = self.nodes.get(group.node).frame;
        }
        views.reverse();
        views.into()
    }
}
