//! The row of a running composite: a cursor over its frames, and records of the ended ones.
//!
//! Frames open lazily and free their rows when they end, so a map of a million items has node rows
//! only for the items in progress.

use std::sync::{Arc, OnceLock};

use dagmar_run_log::NodeCounts;
use dagmar_state_types::cow_table::{Column, Freeze};
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::ids::{CompositeNo, SectionNo};
use dagmar_types::scope::{Scope, ValueView};
use dagmar_types::value::Value;
use dagmar_types::{json_list, map_items};

use super::added_frames::{AddedFrames, FrameInput};
use super::calls::Calls;
use super::item_identities::ItemIdentities;
use super::node::NONE;
use super::stream::StreamItems;

/// The frames of one composite node. Those before `next` are open or have ended; later ones cost
/// nothing.
#[derive(Clone, Debug)]
pub struct GroupRow {
    /// The row of its composite node; valid until that node's frame has ended.
    pub node: u32,
    pub(crate) composite: CompositeNo,
    /// The section of its first frame. Calls have their own, and this is the one around them.
    pub body: SectionNo,
    /// Map: the list; the text of item `next` starts at `cursor`. Conditional: the value that chose
    /// the branch.
    pub(crate) items: Value,
    pub(crate) item_cursors: ItemCursors,
    /// The arguments of a nested section, or the inputs of a reducer.
    pub inputs: ValueView,
    /// For a map, the byte offset of item `next` in `items`. For any composite, `NONE` means that a
    /// stop has dropped the frames from `next` on.
    pub(crate) cursor: u32,
    /// The number of its first frame, which is not 0 for a branch that was chosen.
    pub(crate) first: u32,
    /// One past the number of its last frame, so it has `count - first` frames. This grows with
    /// each iteration of a loop, and for a reducer.
    pub count: u32,
    /// The number of the first frame that has never been opened.
    pub next: u32,
    /// Ended frames that wait to be reopened for a retry.
    pub(crate) retried: Vec<u32>,
    /// Open frames.
    pub open: u32,
    /// The tasks of those frames that have a lease, without the tasks of nested composites.
    pub leased: u32,
    /// Ended frames, including the `failed` and `cancelled` ones. Dropped frames count as cancelled.
    pub ended: u32,
    pub failed: u32,
    pub(crate) cancelled: u32,
    /// The items that have failed or are certain to; only with `allow_failures` or `stream`.
    pub(crate) failing_items: SortedSet<u32>,
    pub(crate) phase: Phase,
    /// An `OpenFrames` item is on the agenda.
    pub(crate) is_opening: bool,
    /// Whether `fail_fast` stopped its frames.
    pub(crate) is_halted: bool,
    /// The last frame is that of a reducer.
    pub is_reducing: bool,
    /// At least one frame wrote a value.
    pub(crate) has_results: bool,
    /// All nodes inside, including those of frames that are not open yet.
    pub counts: NodeCounts,
    /// The `indices` of the frame that contains the composite node.
    pub indices: Arc<[u32]>,
    /// The view of the composite node, which every item inherits.
    pub(crate) view: ValueView,
    pub(crate) scope: ItemsScope,
    /// Ended items in the order in which they ended.
    pub ranges: Column<ItemRange, 256>,
    /// Maps an item to the row of `ranges` that starts with it; `NONE` elsewhere.
    pub(crate) range_by_item: Column<u32, 1024>,
    pub(crate) merge: MergeState,
    /// The merged values.
    pub(crate) outputs: ValueView,
    /// The frames of a composite that gains them while it runs. `count` and `next` are then both
    /// one past the highest of their numbers, until a reducer is added.
    pub added: Option<Box<AddedFrames>>,
    /// Set if those frames are the calls of a dynamic function.
    pub calls: Option<Box<Calls>>,
    /// Set if those frames are the items of a stream.
    pub(crate) stream: Option<Box<StreamItems>>,
    /// Set for a map whose steps may be cached. Derived from its items.
    pub(crate) item_identities: Option<Box<ItemIdentities>>,
}

/// The scope shared by all items of a map, so that a worker builds that part of their environment
/// only once. Built when the first item starts, and never stored.
#[derive(Clone, Debug, Default)]
pub struct ItemsScope {
    pub(crate) all: OnceLock<Arc<Scope>>,
    /// Its files, for steps that have `with`.
    pub(crate) files: OnceLock<Option<Arc<Scope>>>,
}

/// Where each item of a map starts in its list. Built when an item is first looked up by its
/// number, usually because it has failed, and never stored.
#[derive(Clone, Debug, Default)]
pub struct ItemCursors(OnceLock<Arc<[u32]>>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    Running,
    Merging,
    Ended,
}

/// A range of items that ended identically.
#[derive(Clone, Debug)]
pub struct ItemRange {
    pub(crate) first: u32,
    /// 0 if they are being retried.
    pub(crate) count: u32,
    /// The row in the run's `ended_nodes` at which the summaries of their nodes start.
    pub(crate) block: u32,
    /// The block belongs to this range alone, and holds the end of each node.
    pub(crate) is_distinct: bool,
    /// The index of the log entry in which they ended.
    pub(crate) ended_at: u64,
    /// Values written by the frame, until they are merged; in a loop also by those before it.
    pub(crate) result: ValueView,
}

/// The progress of merging the items' values.
#[derive(Clone, Debug, Default)]
pub struct MergeState {
    /// The next item to merge.
    pub(crate) next: u32,
    pub(crate) names: SortedMap<Arc<str>, MergedValue>,
    /// Ranked by the positions of their items.
    pub(crate) files: ValueView,
}

#[derive(Clone, Debug)]
pub struct MergedValue {
    /// All values in item order, as a JSON list without its brackets.
    pub(crate) values: String,
    pub(crate) last: Value,
    /// At least one item wrote the value in a way that makes a list.
    pub(crate) is_list: bool,
}

impl Freeze for ItemRange {}

impl Freeze for GroupRow {
    fn freeze(&mut self) {
        self.ranges.share_if_long();
        self.range_by_item.share_if_long();
    }
}

impl GroupRow {
    pub fn all_ended(&self) -> bool {
        let may_grow = self.added.as_ref().is_some_and(|added| !added.is_closed);
        !may_grow
            && self.ended == self.frame_count() + self.dropped_count() + u32::from(self.is_reducing)
    }

    /// The indices of one of its frames.
    pub fn indices_of(&self, frame: u32) -> Arc<[u32]> {
        self.indices.iter().copied().chain([frame]).collect()
    }

    /// The number of frames known so far, excluding a reducer's and those that a stream has dropped.
    pub fn frame_count(&self) -> u32 {
        match &self.added {
            Some(added) => added.frames.len() as u32 - self.dropped_count(),
            None => self.count - self.first - u32::from(self.is_reducing),
        }
    }

    /// The number of frames that have succeeded, excluding a reducer's frame.
    pub fn succeeded_frame_count(&self) -> u32 {
        if self.is_reducing {
            self.frame_count() - self.failed_frame_count()
        } else {
            // A frame can count as both failed and cancelled.
            self.ended
                .saturating_sub(self.failed + self.cancelled + self.dropped_count())
                .min(self.frame_count())
        }
    }

    /// The number of frames that have failed, excluding a reducer's frame.
    pub fn failed_frame_count(&self) -> u32 {
        if self.is_reducing {
            // `failed` may include the reducer, which runs only if all failed items were tolerated.
            self.failing_items.len() as u32
        } else {
            self.failed
        }
    }

    /// Start and end of an item in the list of a map.
    pub fn item_span(&self, item: u32) -> Option<(u32, u32)> {
        let list = self.items.raw_json();
        let cursors = self
            .item_cursors
            .0
            .get_or_init(|| json_list::cursors(list).collect());
        json_list::next(list, *cursors.get(item as usize)?).map(|span| (span.start, span.end))
    }

    /// An item of a map as users see it.
    pub fn displayed_item(&self, item: u32) -> Option<Value> {
        if let Some(added) = self.added_frame(item) {
            return added.item().map(map_items::with_names);
        }
        let (start, end) = self.item_span(item)?;
        let text = &self.items.raw_json()[start as usize..end as usize];
        Some(map_items::with_names(&Value::from_raw_json(text)))
    }

    /// Whether this is the frame in which the reducer of a map runs.
    pub fn is_reducer(&self, frame: u32) -> bool {
        self.is_reducing && frame + 1 == self.count
    }

    pub fn is_truncated(&self) -> bool {
        self.cursor == NONE
    }

    /// The initial values of a frame, excluding its item; in a loop, the results of earlier
    /// iterations.
    pub fn initial_values(&self, frame: u32, is_loop: bool) -> ValueView {
        if let Some(added) = self.added_frame(frame)
            && let FrameInput::Arguments(arguments) = &added.input
        {
            return arguments.clone();
        }
        let previous = if is_loop { frame.checked_sub(1) } else { None };
        match previous.and_then(|previous| self.range_starting_at(previous)) {
            Some(range) => range.result.clone(),
            // The items of a map do not see the lists that they produce.
            None if self.is_reducing && !self.is_reducer(frame) => ValueView::default(),
            None => self.inputs.clone(),
        }
    }

    /// The row of `ranges` that starts with `item`.
    pub fn range_starting_at(&self, item: u32) -> Option<&ItemRange> {
        if item as usize >= self.range_by_item.len() {
            return None;
        }
        match *self.range_by_item.get(item) {
            NONE => None,
            row => Some(self.ranges.get(row)),
        }
    }
}

/// The transitions of a group, in the order of its life.
impl GroupRow {
    /// Lets it gain frames until it is closed. It has none to open yet.
    pub(crate) fn become_open_ended(&mut self) {
        self.added = Some(Box::default());
        self.stop_opening();
    }

    /// Returns false if an `OpenFrames` item is on the agenda already. Otherwise the caller adds one.
    pub(crate) fn start_opening(&mut self) -> bool {
        !std::mem::replace(&mut self.is_opening, true)
    }

    pub(crate) fn stop_opening(&mut self) {
        self.is_opening = false;
    }

    /// `cursor` is the position in the list of a map after this frame.
    #[inline]
    pub(crate) fn on_frame_opened(&mut self, item: u32, cursor: u32) {
        if item == self.next {
            self.next += 1;
        } else {
            self.retried.retain(|other| *other != item);
        }
        self.open += 1;
        self.cursor = cursor;
    }

    /// The result of a frame that its stream has dropped does not count.
    #[inline]
    pub(crate) fn on_frame_ended(&mut self, item: u32, is_failed: bool, is_cancelled: bool) {
        self.open -= 1;
        self.ended += 1;
        if !self.is_dropped(item) {
            self.failed += u32::from(is_failed);
            self.cancelled += u32::from(is_cancelled);
        }
    }

    /// Records frames that have ended identically.
    pub(crate) fn add_range(&mut self, range: ItemRange) {
        let first = range.first;
        let missing = (first as usize + 1).saturating_sub(self.range_by_item.len());
        self.range_by_item.extend(missing as u32, &NONE);
        *self.range_by_item.get_mut(first) = self.ranges.push(range);
    }

    /// Ends the next frames without opening them, because they keep their earlier results.
    pub(crate) fn reuse_range(&mut self, range: ItemRange, cursor: u32) {
        self.next += range.count;
        self.ended += range.count;
        self.cursor = cursor;
        self.add_range(range);
    }

    /// Undoes the end of a frame that runs again.
    pub(crate) fn forget_end(&mut self, item: u32, has_failed: bool) {
        self.ended -= 1;
        self.failed -= u32::from(has_failed);
        if self.range_starting_at(item).is_some() {
            // The range is emptied rather than removed, because the index refers to later ones.
            let index = std::mem::replace(self.range_by_item.get_mut(item), NONE);
            let range = self.ranges.get_mut(index);
            range.count = 0;
            range.result = ValueView::default();
        }
    }

    pub(crate) fn cancel_unopened(&mut self, frames: u32) {
        self.ended += frames;
        self.cancelled += frames;
    }

    /// Drops the frames from `next` on. Returns false if there are none.
    pub(crate) fn truncate(&mut self) -> bool {
        if self.next == self.count || self.is_truncated() {
            return false;
        }
        self.cancel_unopened(self.count - self.next);
        self.cursor = NONE;
        true
    }

    pub(crate) fn start_merging(&mut self, is_loop: bool) {
        self.phase = Phase::Merging;
        if is_loop || self.is_reducing {
            // The last frame has the combined result: the last iteration, or the reducer.
            self.merge.next = self.count - 1;
        }
    }

    /// Runs again after the merge, for the frame of the reducer that the caller adds and opens.
    pub(crate) fn start_reducing(&mut self, inputs: ValueView) {
        self.inputs = inputs;
        self.is_reducing = true;
        self.phase = Phase::Running;
        self.is_opening = true;
    }

    pub(crate) fn end(&mut self) {
        self.phase = Phase::Ended;
        self.merge = MergeState::default();
    }
}
