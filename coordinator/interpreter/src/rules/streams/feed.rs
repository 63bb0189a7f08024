//! Passes the elements of a list to the maps with `stream: true` that read it. The step that writes
//! the list (`owner`) is a generator, or another map.
//!
//! Each stream has its own inbox, because streams can start at different times, and can iterate
//! over different outputs of one map. This module fills the inboxes, and `items` empties them.

use dagmar_types::value::Value;
use thiserror::Error;

use crate::rules::RunTurn;
use crate::state::footprint;
use crate::state::stream::{Element, Received};

/// Why a step may not yield.
#[derive(Clone, Copy, Debug, Error)]
pub enum StreamError {
    #[error("the step has yielded an item, but no map with `stream` reads its list")]
    NoConsumer,
    #[error("the step has yielded an item after the end of its list")]
    AfterEnd,
}

impl RunTurn<'_> {
    /// Takes the next element from the latest attempt of the task at `row`.
    pub fn on_yield(&mut self, row: u32, value: &Value) -> Result<(), StreamError> {
        if !self.run.produces_items(row) {
            return Err(StreamError::NoConsumer);
        }
        for consumer in self.run.stream_consumers(row) {
            let received = self.received_from_attempt(row, consumer);
            if received.is_complete {
                return Err(StreamError::AfterEnd);
            }
            let position = received.count;
            self.offer(consumer, position, Element::Value(value.clone()));
        }
        Ok(())
    }

    pub fn on_end_of_items(&mut self, row: u32) {
        for consumer in self.run.stream_consumers(row) {
            self.received_from_attempt(row, consumer).is_complete = true;
        }
    }

    /// Returns the elements that `consumer` has received from the latest attempt of `owner`. Those
    /// of an earlier attempt are discarded, because each attempt starts a new list.
    fn received_from_attempt(&mut self, owner: u32, consumer: u32) -> &mut Received {
        let fence = Some(self.run.nodes.get(owner).fence);
        if self.inbox(consumer).received.fence != fence {
            self.start_list_over(consumer);
            self.inbox(consumer).received.fence = fence;
        }
        &mut self.inbox(consumer).received
    }

    /// Forgets the positions in the stream at `row`, and in all streams that follow from it. Their
    /// frames go on, since the new list will usually have the same items.
    pub(super) fn start_list_over(&mut self, row: u32) {
        self.discard_received(row);
        let Some(group) = self.run.started_group(row) else {
            return;
        };
        self.stream_items(group).is_order_outdated = true;
        for consumer in self.run.stream_consumers(row) {
            self.start_list_over(consumer);
        }
    }

    /// Passes on the result of a frame of any map, if that frame has ended and has a position.
    pub(in crate::rules) fn feed_result(&mut self, group: u32, frame: u32) {
        for consumer in self.run.stream_consumers(self.run.groups.get(group).node) {
            let row = self.run.groups.get(group);
            let Some(position) = row.position_of(frame) else {
                return;
            };
            // Frames of an ordinary map can share a range, but only if they have no results.
            let range = row.range_starting_at(frame);
            if range.is_none() && row.stream.is_some() {
                return;
            }

            let list = self.run.graph.graph.streamed_list(self.run.kind(consumer));
            let element = match range.and_then(|range| range.result.get(list?)) {
                _ if self.run.has_failed(group, frame) => Element::Failure,
                Some((_, value)) => Element::Value(value.clone()),
                None => Element::Gap,
            };
            self.offer(consumer, position, element);
        }
    }

    /// Puts an element into the inbox of a stream, and schedules that stream.
    pub(super) fn offer(&mut self, consumer: u32, position: u32, element: Element) {
        // After a live retry, an item of the owner ends for the second time.
        self.take_element(consumer, position);
        self.charge(footprint_of(&element));
        let received = &mut self.inbox(consumer).received;
        received.count = received.count.saturating_add(1);
        received.pending.insert(position, element);
        self.wake_stream(consumer);
    }

    /// Removes an element from an inbox. The run is no longer charged for it there.
    pub(super) fn take_element(&mut self, row: u32, position: u32) -> Option<Element> {
        let element = self.inbox(row).received.pending.remove(&position)?;
        self.set_footprint(self.run.footprint - footprint_of(&element));
        Some(element)
    }

    fn discard_received(&mut self, row: u32) {
        let Some(inbox) = self.run.streams.get_mut(&row) else {
            return;
        };
        let discarded = std::mem::take(&mut inbox.received).pending;
        let bytes: u64 = discarded.values().map(footprint_of).sum();
        self.units += discarded.len() as u32 / self.ruleset.edges_per_unit;
        self.set_footprint(self.run.footprint - bytes);
    }

    /// Frees the inbox of a node that has ended, if it has one.
    pub(in crate::rules) fn remove_inbox(&mut self, row: u32) {
        if self.run.streams.contains_key(&row) {
            self.discard_received(row);
            self.run.streams.remove(&row);
        }
    }
}

fn footprint_of(element: &Element) -> u64 {
    match element {
        Element::Value(value) => footprint::ENTRY + value.raw_json().len() as u64,
        Element::Failure | Element::Gap => footprint::ENTRY,
    }
}
