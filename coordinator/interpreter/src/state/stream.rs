//! The state of a map with `stream: true`. `rules::streams` explains how it is used.
//!
//! The frame of an item keeps its number, but the item's position in the list can change until the
//! step that writes the list (`owner`) has ended.

use dagmar_run_log::NodeStatus;
use dagmar_state_types::cow_map::CowMap;
use dagmar_types::collections::SortedMap;
use dagmar_types::graph::Graph;
use dagmar_types::ids::{Digest, NodeNo, SectionNo};
use dagmar_types::value::Value;

use super::node::EndReason;

/// Which step of a graph feeds which streams.
#[derive(Clone, Debug, Default)]
pub struct StreamLinks {
    pub(crate) owners: SortedMap<(SectionNo, NodeNo), NodeNo>,
    pub consumers: SortedMap<(SectionNo, NodeNo), Vec<NodeNo>>,
}

/// What a stream has received from its owner. The map may still wait for other steps, so the run
/// keeps this under the row of its node, until that ends.
#[derive(Clone, Debug, Default)]
pub struct StreamInbox {
    pub(crate) phase: StreamPhase,
    pub(crate) received: Received,
    /// Whether the map has started before its owner's end, or has asked its `when` for that.
    pub(crate) has_tried_to_start: bool,
    /// Whether an `AdvanceStream` item is on the run's agenda.
    pub(crate) is_scheduled: bool,
}

/// One version of the owner's list. It is replaced when the owner starts over.
#[derive(Clone, Debug, Default)]
pub struct Received {
    /// The fence of the attempt that yields it; None if the owner is a map.
    pub(crate) fence: Option<u64>,
    /// The number of elements that have arrived.
    pub(crate) count: u32,
    /// Whether the attempt has yielded its last element.
    pub(crate) is_complete: bool,
    /// The elements that have arrived and are not items yet, by their positions.
    pub(crate) pending: CowMap<u32, Element>,
    /// With `batch`: the position of the element that is needed next.
    pub(crate) next_position: u32,
    /// The batch that is being filled, and the length of its text.
    pub(crate) batch: Vec<Value>,
    pub(crate) batch_bytes: u64,
}

/// The content of one position in the owner's list.
#[derive(Clone, Debug)]
pub enum Element {
    Value(Value),
    /// The owner is a map, and this item of it has failed.
    Failure,
    /// The owner is a map that has no result here for another reason.
    Gap,
}

/// The phases in their order. A stream can skip any but the last.
#[derive(Clone, Debug, Default)]
pub enum StreamPhase {
    /// The owner has not ended.
    #[default]
    Receiving,
    /// The owner has succeeded, and the last of its elements are becoming items.
    Draining,
    /// The leader is computing the final list from the owner's outputs.
    AwaitingList,
    /// The final list is being read. `cursor` is the offset of its next item.
    Reading {
        list: Value,
        cursor: u32,
    },
    /// The frames that are not in the final list are being cancelled.
    Dropping,
    /// There will be no final list, so the frames from this number on are being cancelled.
    Cancelling {
        from: u32,
    },
    Closed,
}

/// Which frame runs which item of a stream that has started.
#[derive(Clone, Debug, Default)]
pub struct StreamItems {
    /// The hash of each frame's item. This includes the frames of earlier generations of the run.
    pub(crate) keys: CowMap<u32, Digest>,
    /// One past the highest number in `keys`.
    pub(crate) next_number: u32,
    /// The frame at each known position of the list; None where the owner has no result.
    pub(crate) order: CowMap<u32, Option<u32>>,
    /// The inverse of `order`.
    pub(crate) positions: CowMap<u32, u32>,
    /// The frames without a position, by their keys. An equal item takes the first of them.
    pub(crate) unlisted: CowMap<(Digest, u32), ()>,
    /// `order` belongs to an older version of the list, and is being emptied.
    pub(crate) is_order_outdated: bool,
    /// The frames that the final list does not have. How they end does not matter.
    pub(crate) dropped: CowMap<u32, ()>,
    /// Set if the map gets no final list. It overrides the status that would follow from the items.
    pub(crate) forced_end: Option<ForcedEnd>,
}

#[derive(Clone, Copy, Debug)]
pub struct ForcedEnd {
    pub(crate) status: NodeStatus,
    pub(crate) reason: EndReason,
}

impl StreamLinks {
    pub fn add_section(&mut self, graph: &Graph, section: SectionNo) {
        for stream in graph.streams(section) {
            self.owners.insert((section, stream.map), stream.owner);
            let consumers = self.consumers.entry((section, stream.owner)).or_default();
            consumers.push(stream.map);
        }
    }
}

impl StreamItems {
    /// Reserves the number of a frame for the items with this key.
    pub fn reserve(&mut self, frame: u32, key: Digest) {
        self.keys.insert(frame, key);
        self.unlisted.insert((key, frame), ());
        self.next_number = self.next_number.max(frame.saturating_add(1));
    }

    /// Puts an item at a position, and returns the number of its frame.
    pub fn place(&mut self, position: u32, key: Digest) -> u32 {
        let frame = match self.first_unlisted(key) {
            Some(known) => known,
            None if self.keys.contains_key(&position) => self.next_number,
            // This gives the steps the same paths as in a map without `stream`.
            None => position,
        };
        self.keys.insert(frame, key);
        self.next_number = self.next_number.max(frame.saturating_add(1));
        self.unlisted.remove(&(key, frame));
        self.order.insert(position, Some(frame));
        self.positions.insert(frame, position);
        frame
    }

    fn first_unlisted(&self, key: Digest) -> Option<u32> {
        let ((found, frame), ()) = self.unlisted.iter_from(&(key, 0)).next()?;
        (*found == key).then_some(*frame)
    }

    /// Removes one position from an outdated order.
    pub fn forget_one_position(&mut self) {
        let Some((&position, &frame)) = self.order.first() else {
            self.is_order_outdated = false;
            return;
        };
        self.order.remove(&position);
        if let Some(frame) = frame
            && let Some(key) = self.keys.get(&frame)
        {
            self.positions.remove(&frame);
            self.unlisted.insert((*key, frame), ());
        }
    }
}
