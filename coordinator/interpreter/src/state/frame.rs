//! The row of an open frame: one instance of a section, with a block of node rows.
//!
//! A run has a root frame for the pipeline itself, and one for each map item, loop iteration or
//! branch in progress. Node `n` of the section is row `first_row + n` of the run's nodes.

use std::sync::Arc;

use dagmar_state_types::cow_table::Freeze;
use dagmar_types::ids::{NodeNo, SectionNo};
use dagmar_types::scope::ValueView;
use dagmar_types::value::Value;

use super::node::NONE;

#[derive(Clone, Debug)]
pub struct FrameRow {
    pub section: SectionNo,
    /// The composite to which the frame belongs; `NONE` for the root frame.
    pub group: u32,
    /// The number of the frame in its composite.
    pub item: u32,
    /// The byte offsets of the item's text in the map's list.
    pub(crate) item_start: u32,
    pub(crate) item_end: u32,
    /// The first of its node rows.
    pub first_row: u32,
    /// Nodes that have not ended.
    pub remaining_nodes: u32,
    /// Steps other than finalizers that have not ended; counted only in sections with finalizers.
    pub(crate) remaining_steps: u32,
    pub(crate) flags: FrameFlags,
    /// Values written by its succeeded nodes, by rank.
    pub result: ValueView,
    /// The number of the frame in each enclosing composite, outermost first.
    pub indices: Arc<[u32]>,
    /// A long item and its parts, so that all references to them share one copy. Empty for a short
    /// one, which each reference copies from the list.
    pub(crate) item_values: Vec<Value>,
}

/// Flags that decide how the frame ends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FrameFlags(pub u8);

impl FrameFlags {
    /// `fail` was reached, or a failure was not handled.
    pub const FAILED: FrameFlags = FrameFlags(1);
    pub const CANCELLED: FrameFlags = FrameFlags(2);
    /// At least one node has a trial or frames, so the frame cannot share its record with others.
    pub const DISTINCT: FrameFlags = FrameFlags(4);
    /// The frame has ended and its rows can be reused.
    pub const FREE: FrameFlags = FrameFlags(8);
    /// Stopped by `fail_fast`: only failure handlers still start here.
    pub const HALTED: FrameFlags = FrameFlags(16);
    /// Inside a finalizer, which also runs after a stop.
    pub const IN_FINALIZER: FrameFlags = FrameFlags(32);
    /// Failure was certain when the finalizers started.
    pub const FAILED_BEFORE_FINALIZERS: FrameFlags = FrameFlags(64);
    /// Inside a call with which a stopped function cleans up. Implies `IN_FINALIZER`.
    pub const IN_CLEANUP: FrameFlags = FrameFlags(128);

    #[inline]
    pub fn has(self, flag: FrameFlags) -> bool {
        self.0 & flag.0 != 0
    }

    #[inline]
    pub fn set(&mut self, flag: FrameFlags) {
        self.0 |= flag.0;
    }

    #[inline]
    pub fn clear(&mut self, flag: FrameFlags) {
        self.0 &= !flag.0;
    }
}

impl FrameRow {
    #[inline]
    pub fn node(&self, row: u32) -> NodeNo {
        NodeNo(row - self.first_row)
    }

    #[inline]
    pub fn row(&self, node: NodeNo) -> u32 {
        self.first_row + node.0
    }

    #[inline]
    pub fn is_root(&self) -> bool {
        self.group == NONE
    }

    pub fn is_halted(&self) -> bool {
        self.flags.has(FrameFlags::HALTED)
    }

    pub fn is_free(&self) -> bool {
        self.flags.has(FrameFlags::FREE)
    }

    /// Undoes the end of a node that is retried.
    pub(crate) fn on_node_reset(&mut self, blocks_finalizers: bool) {
        self.remaining_nodes += 1;
        self.remaining_steps += u32::from(blocks_finalizers);
    }

    /// Drops the values of a frame that has ended, so that its rows can be reused.
    #[inline]
    pub(crate) fn free(&mut self) {
        self.flags.set(FrameFlags::FREE);
        self.result = ValueView::default();
        self.indices = Arc::default();
        self.item_values = Vec::new();
    }
}

impl Freeze for FrameRow {}
