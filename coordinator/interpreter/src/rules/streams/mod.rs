//! Maps with `stream: true`, whose items start before their list is complete.
//!
//! `owner` is the step that writes the list: a generator, or another map. `producer` is the
//! generator at the start of a chain of streams.
//!
//! Until the owner has succeeded, its elements are only a forecast of the list. Each starts a
//! frame. Then the final list decides: each of its items takes a frame with an equal value, or gets
//! a new one, and all other frames are dropped. So a wrong forecast wastes work, but cannot change
//! the result.
//!
//! The owner has an ordinary edge to the map. The map can start before that edge has ended, but
//! never ends before it, so the steps after the map notice no difference.
//!
//! `feed` receives elements, `start` starts the map, `items` opens its frames and `end` closes it.
//! `backpressure` limits how far the producer runs ahead.

mod backpressure;
mod end;
mod feed;
mod items;
mod start;

use dagmar_types::collections::SortedSet;
pub use feed::StreamError;

use crate::rules::RunTurn;
use crate::state::composite::GroupRow;
use crate::state::run::{AgendaItem, RunRow};
use crate::state::stream::{StreamInbox, StreamItems};

impl RunRow {
    /// The row of the step that feeds the stream at `row`.
    pub fn stream_owner(&self, row: u32) -> Option<u32> {
        let owner = self.graph.streams.owners.get(&self.locate(row))?;
        Some(self.frames.get(self.nodes.get(row).frame).row(*owner))
    }

    /// The owner of the stream at `row`, the owner of that one, and so on.
    fn stream_owners(&self, row: u32) -> impl Iterator<Item = u32> {
        std::iter::successors(self.stream_owner(row), |owner| self.stream_owner(*owner))
    }

    /// The names of the lists of items and of failures that the chain of owners before `row` writes.
    /// Empty unless that node is a stream.
    pub fn lists_of_owners(&self, row: u32) -> SortedSet<&str> {
        let mut lists = SortedSet::new();
        let mut consumer = row;
        for owner in self.stream_owners(row) {
            let allowance = self.composite_at(owner).and_then(|map| map.allowance());
            lists.extend(allowance.map(|allowance| allowance.failures_as.as_str()));
            lists.extend(self.graph.graph.streamed_list(self.kind(consumer)));
            consumer = owner;
        }
        lists
    }

    /// The rows of the streams that the step at `row` feeds directly.
    pub fn stream_consumers(&self, row: u32) -> Vec<u32> {
        let Some(maps) = self.graph.streams.consumers.get(&self.locate(row)) else {
            return Vec::new();
        };
        let frame = self.frames.get(self.nodes.get(row).frame);
        maps.iter().map(|map| frame.row(*map)).collect()
    }

    /// Whether the step at `row` should send the elements of its list while it runs.
    pub fn produces_items(&self, row: u32) -> bool {
        self.graph.streams.consumers.contains_key(&self.locate(row))
    }

    /// Whether the node is a stream that still has an edge to wait for.
    pub(super) fn is_ahead_of_owner(&self, row: u32) -> bool {
        self.streams.contains_key(&row) && self.pending_edges(row) > 0
    }

    fn pending_edges(&self, row: u32) -> u32 {
        let (section, node) = self.locate(row);
        self.graph.graph.section(section).incoming(node) - self.nodes.get(row).ended_edges
    }

    /// Whether the node belongs to an item of a stream, at any depth.
    pub fn is_inside_stream(&self, row: u32) -> bool {
        let mut frame = self.frames.get(self.nodes.get(row).frame);
        while !frame.is_root() {
            let group = self.groups.get(frame.group);
            if group.stream.is_some() && !group.is_reducer(frame.item) {
                return true;
            }
            frame = self.frames.get(self.nodes.get(group.node).frame);
        }
        false
    }
}

impl GroupRow {
    /// The position of a frame's item in the list of its map. None if the map is a stream, and the
    /// latest version of its list does not have that item.
    pub fn position_of(&self, frame: u32) -> Option<u32> {
        match &self.stream {
            Some(stream) if stream.is_order_outdated => None,
            Some(stream) => stream.positions.get(&frame).copied(),
            None => Some(frame),
        }
    }

    pub fn is_dropped(&self, frame: u32) -> bool {
        self.stream
            .as_ref()
            .is_some_and(|stream| stream.dropped.contains_key(&frame))
    }

    pub fn dropped_count(&self) -> u32 {
        self.stream
            .as_ref()
            .map_or(0, |stream| stream.dropped.len() as u32)
    }

    /// Whether this is a stream whose items, with their failures, may still be dropped.
    pub fn is_provisional(&self) -> bool {
        self.stream.is_some() && self.added.as_ref().is_some_and(|added| !added.is_closed)
    }
}

impl RunTurn<'_> {
    /// The inbox of the stream at `row`, which is created when it is first needed.
    fn inbox(&mut self, row: u32) -> &mut StreamInbox {
        if !self.run.streams.contains_key(&row) {
            self.run.streams.insert(row, StreamInbox::default());
        }
        match self.run.streams.get_mut(&row) {
            Some(inbox) => inbox,
            None => unreachable!("the inbox was just created"),
        }
    }

    fn stream_items(&mut self, group: u32) -> &mut StreamItems {
        self.run
            .groups
            .get_mut(group)
            .stream
            .get_or_insert_default()
    }

    /// Puts the node on the agenda, if it is a stream that has started or has received something.
    pub(super) fn wake_stream(&mut self, row: u32) {
        if self
            .run
            .streams
            .get(&row)
            .is_some_and(|inbox| !inbox.is_scheduled)
        {
            self.inbox(row).is_scheduled = true;
            self.run
                .agenda
                .push(AgendaItem::AdvanceStream { node: row });
        }
    }
}
