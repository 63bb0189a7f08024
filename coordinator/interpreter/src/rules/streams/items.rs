//! Starts the items of a map with `stream: true`, while another step is still writing its list.
//!
//! Elements first come from the stream's inbox, and later from the final list. Each gets a frame.
//! `row` is the index of the stream's node, and `group` that of the row that tracks its frames.
//!
//! A list can be long, so this advances by one element at a time, through the phases of
//! [`StreamPhase`], and pauses when the run's turn is over.

use std::ops::ControlFlow::{self, Break, Continue};

use dagmar_state_types::ruleset::Ruleset;
use dagmar_types::ids::{Digest, Sha256};
use dagmar_types::value::Value;
use dagmar_types::{json_list, large_value};

use crate::rules::RunTurn;
use crate::state::added_frames::FrameInput;
use crate::state::node::EndReason;
use crate::state::run::RunRow;
use crate::state::stream::{Element, Received, StreamPhase};
use crate::state::{footprint, scope};

/// Hashing this many bytes counts as one unit of work.
const HASHED_BYTES_PER_UNIT: usize = 512;

impl RunTurn<'_> {
    /// Advances the stream at `row` until it has to wait, or this turn has done `unit_limit` units
    /// of work.
    pub(in crate::rules) fn advance_stream(&mut self, row: u32, unit_limit: u32) {
        // The node may have been skipped since it was put on the agenda.
        let Some(inbox) = self.run.streams.get_mut(&row) else {
            return;
        };
        inbox.is_scheduled = false;
        let Some(group) = self.run.started_group(row) else {
            self.try_to_start_early(row);
            return self.report_yield_limit(row);
        };

        while self.advance_once(row, group).is_continue() {
            self.units += 1;
            if self.units >= unit_limit || self.must_yield() {
                return self.wake_stream(row);
            }
        }
    }

    /// Does one unit of work in the current phase. Breaks if the stream has to wait, or is closed.
    fn advance_once(&mut self, row: u32, group: u32) -> ControlFlow<()> {
        // A retried run still opens frames after a stop, to keep their earlier results.
        let is_stopped = self.is_stopped(row) && !self.run.may_reuse_results();
        match self.inbox(row).phase.clone() {
            StreamPhase::AwaitingList | StreamPhase::Closed => return Break(()),
            StreamPhase::Cancelling { from } => self.cancel_next_item(row, group, from),
            StreamPhase::Receiving if is_stopped => return Break(()),
            _ if is_stopped => self.cancel_stream(row, group),
            _ if self.stream_items(group).is_order_outdated => {
                self.stream_items(group).forget_one_position();
            }
            StreamPhase::Receiving => return self.take_next_element(row, group),
            StreamPhase::Draining => self.drain_next_element(row, group),
            StreamPhase::Reading { list, cursor } => self.read_next_item(row, group, list, cursor),
            StreamPhase::Dropping => self.drop_next_item(row, group),
        }
        Continue(())
    }

    /// Breaks if no element can be taken from the inbox.
    fn take_next_element(&mut self, row: u32, group: u32) -> ControlFlow<()> {
        if let Some(size) = self.run.batch_size(row) {
            return self.extend_batch(row, group, size);
        }
        let Some((&position, _)) = self.inbox(row).received.pending.first() else {
            return Break(());
        };
        let item = self.take_item(row, position);

        // A live retry has given the owner another result here. The final list will bring it.
        if self.stream_items(group).order.contains_key(&position) {
            return Continue(());
        }
        if let Some(item) = item {
            self.place_item(row, group, position, item);
        } else {
            // A later stream with `batch` must learn that it need not wait for this position.
            self.stream_items(group).order.insert(position, None);
            for consumer in self.run.stream_consumers(row) {
                self.offer(consumer, position, Element::Gap);
            }
        }
        Continue(())
    }

    /// Batches are filled in the order of the list, so that they equal those of an ordinary map.
    fn extend_batch(&mut self, row: u32, group: u32, size: u32) -> ControlFlow<()> {
        let ruleset = self.ruleset;
        let received = &mut self.inbox(row).received;
        let position = received.next_position;
        if received.is_batch_too_long(ruleset) {
            return Break(());
        }
        if received.batch.len() >= size as usize {
            self.finish_batch(row, group);
            return Continue(());
        }
        if !received.pending.contains_key(&position) {
            return Break(());
        }

        received.next_position += 1;
        if let Some(item) = self.take_item(row, position) {
            let received = &mut self.inbox(row).received;
            received.batch_bytes += (item.raw_json().len() + ", ".len()) as u64;
            received.batch.push(item);
        }
        Continue(())
    }

    fn finish_batch(&mut self, row: u32, group: u32) {
        let received = &mut self.inbox(row).received;
        let elements = std::mem::take(&mut received.batch);
        received.batch_bytes = 0;
        if !elements.is_empty() {
            let texts: Vec<&str> = elements.iter().map(Value::raw_json).collect();
            let batch = Value::from_raw_json(format!("[{}]", texts.join(", ")));
            self.append_item(row, group, batch);
        }
    }

    /// Removes an element from the inbox, and returns the value that it adds to the list.
    fn take_item(&mut self, row: u32, position: u32) -> Option<Value> {
        match self.take_element(row, position)? {
            Element::Value(value) => Some(value),
            Element::Gap => None,
            Element::Failure => {
                let fill = self.run.composite_at(row)?.items()?.fill.as_ref()?;
                let find = |name: &str| scope::find(self.run, row, name);
                fill.value.resolve(&find).ok()
            }
        }
    }

    /// Takes one of the elements that remain after the owner's success. Falls back to the owner's
    /// output if the received elements are not known to be the final list.
    fn drain_next_element(&mut self, row: u32, group: u32) {
        if !self.run.has_received_final_list(row, self.ruleset) {
            // Equal items of the final list take their frames in order. Unless each result has its
            // frame by then, timing decides which cached result ends up at which position.
            let follows_map = self.run.map_before_stream(row).is_some();
            let composite = self.run.groups.get(group).composite;
            let is_cached = self.run.graph.labels.needs_items_of(composite);
            if follows_map && is_cached && self.take_next_element(row, group).is_continue() {
                return;
            }
            return self.read_final_list(row, group);
        }
        if self.take_next_element(row, group).is_break() {
            self.finish_batch(row, group);
            self.inbox(row).phase = StreamPhase::Dropping;
        }
    }

    /// Gets the list from the owner's outputs, exactly as a map without `stream` does.
    pub(super) fn read_final_list(&mut self, row: u32, group: u32) {
        let Some(request) = self.run.items_request(row) else {
            return self.fail_stream(row, group, EndReason::NoParameter);
        };
        let list = request
            .inline_list()
            .or_else(|| self.run.lists.get(&request.digest()));
        let Some(list) = list.cloned() else {
            self.inbox(row).phase = StreamPhase::AwaitingList;
            return self.request_content(row);
        };
        let Some(cursor) = json_list::first_cursor(list.raw_json()) else {
            return self.fail_stream(row, group, EndReason::NotAList);
        };

        self.start_list_over(row);
        self.inbox(row).phase = StreamPhase::Reading { list, cursor };
        self.wake_stream(row);
    }

    fn read_next_item(&mut self, row: u32, group: u32, list: Value, cursor: u32) {
        let Some(span) = json_list::next(list.raw_json(), cursor) else {
            self.inbox(row).phase = StreamPhase::Dropping;
            return;
        };
        self.append_item(
            row,
            group,
            Value::from_raw_json(&list.raw_json()[span.range()]),
        );
        let cursor = span.next_cursor;
        self.inbox(row).phase = StreamPhase::Reading { list, cursor };
    }

    fn append_item(&mut self, row: u32, group: u32, item: Value) {
        let position = self.stream_items(group).order.len() as u32;
        self.place_item(row, group, position, item);
    }

    /// Gives a position to the frame that already has this item, or else to a new frame.
    fn place_item(&mut self, row: u32, group: u32, position: u32, item: Value) {
        self.units += (item.raw_json().len() / HASHED_BYTES_PER_UNIT) as u32;
        let key = match self.run.batch_size(row) {
            Some(_) => batch_key(&item),
            None => item_key(&item),
        };
        let frame = self.stream_items(group).place(position, key);

        let group_row = self.run.groups.get(group);
        if group_row.added_frame(frame).is_some() {
            return self.feed_result(group, frame);
        }
        let body = self.run.composite(group_row).body(frame);
        self.charge(footprint::STREAM_ITEM);
        self.queue_frame(group, frame, body, FrameInput::Item(item));
        self.identify_items(group, frame);
    }
}

impl RunRow {
    pub fn batch_size(&self, row: u32) -> Option<u32> {
        self.composite_at(row)?.items()?.batch
    }

    /// The group of the map whose results the stream at `row` takes one by one, in any order. None
    /// with `batch`, which is filled in the order of the list.
    pub fn map_before_stream(&self, row: u32) -> Option<u32> {
        if self.batch_size(row).is_some() {
            return None;
        }
        self.started_group(self.stream_owner(row)?)
    }

    /// Whether the attempt that wrote the list of the stream at `row` has also yielded all of it. A
    /// cache hit has not, and another step may have overwritten the list.
    fn has_received_final_list(&self, row: u32, ruleset: &Ruleset) -> bool {
        let (Some(owner), Some(inbox)) = (self.stream_owner(row), self.streams.get(&row)) else {
            return false;
        };
        let name = self.graph.graph.streamed_list(self.kind(row));
        let list = name.and_then(|name| self.nodes.get(row).view.get(name));
        inbox.received.is_complete
            && inbox.received.fence == Some(self.nodes.get(owner).fence)
            && !inbox.received.is_batch_too_long(ruleset)
            && list.is_some_and(|(rank, _)| self.has_written(owner, rank))
    }
}

impl Received {
    /// Returns whether the batch exceeds the size limit. The stream then waits for the final list,
    /// which fails with the same error as without `stream`.
    fn is_batch_too_long(&self, ruleset: &Ruleset) -> bool {
        self.batch_bytes > u64::from(ruleset.batch_bytes)
    }
}

/// A long item is yielded as a reference to its text, but the final list can have the text itself.
/// Both get the same key.
fn item_key(item: &Value) -> Digest {
    large_value::as_reference(item).unwrap_or_else(|| Digest::of(item.raw_json().as_bytes()))
}

fn batch_key(batch: &Value) -> Digest {
    let mut hash = Sha256::new();
    // No JSON text starts like this, so the key differs from that of any single item.
    hash.update("batch");
    for element in json_list::items(batch.raw_json()) {
        hash.update(item_key(&Value::from_raw_json(element)).0);
    }
    hash.finish()
}
