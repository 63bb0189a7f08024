//! Slows a generator down when the streams that it feeds fall behind.
//!
//! A map with `stream: true` can feed further such maps, which form a chain.
//!
//! Items wait in a stream's backlog while too many others are in progress. The generator may yield
//! as much as the longest backlog has room for, in any stream of its chains. A stream that cannot
//! work off its backlog before the generator ends sets no limit, since both would wait forever.

use dagmar_run_log::NodeStatus;

use crate::rules::RunTurn;
use crate::state::composite::GroupRow;
use crate::state::node::NodeFlags;
use crate::state::run::RunRow;

/// The backlog at which a generator waits, in elements.
const BACKLOG_MAX: u64 = 256;
/// A generator is told of a shrinking backlog once in this many frames, and when it is empty.
const FRAMES_PER_REPORT: usize = 32;

impl RunRow {
    /// Returns how many elements the latest attempt of the task at `row` may yield in total before
    /// it has to wait, or `None` if there is no limit.
    pub fn yield_limit(&self, row: u32) -> Option<u64> {
        let fence = Some(self.nodes.get(row).fence);
        let consumers = self.stream_consumers(row);
        // Each consumer has received all elements, so any of them has their number.
        match consumers.first().and_then(|first| self.streams.get(first)) {
            Some(inbox) if inbox.received.fence == fence => {
                let room = self.room_after(row)?;
                Some(u64::from(inbox.received.count) + room)
            }
            _ => Some(BACKLOG_MAX),
        }
    }

    /// The least room in the streams that follow from `owner`; None if none of them sets a limit.
    fn room_after(&self, owner: u32) -> Option<u64> {
        let consumers = self.stream_consumers(owner).into_iter();
        consumers.filter_map(|row| self.room_from(row)).min()
    }

    /// Returns how many more elements the stream at `row` and all streams after it can queue, or
    /// `None` if this stream sets no limit.
    fn room_from(&self, row: u32) -> Option<u64> {
        let inbox = self.streams.get(&row)?;
        let Some(group) = self.started_group(row) else {
            let is_deciding = self.nodes.get(row).flags.has(NodeFlags::DECIDING);
            let may_start_soon = inbox.is_scheduled || is_deciding;
            let backlog = inbox.received.pending.len() as u64;
            return may_start_soon.then_some(BACKLOG_MAX.saturating_sub(backlog));
        };
        let group = self.groups.get(group);
        if self.is_stream_suspended(group) {
            return None;
        }

        let batch = u64::from(self.batch_size(row).unwrap_or(1));
        let backlog = group.added.as_ref()?.queued.len() as u64 * batch;
        let room = BACKLOG_MAX.saturating_sub(backlog);
        Some(self.room_after(row).map_or(room, |later| later.min(room)))
    }

    /// Whether `fail_fast` would stop this stream, if its failed items could not still be dropped.
    /// It opens no further frames until its final list shows whether they count.
    pub fn is_stream_suspended(&self, group: &GroupRow) -> bool {
        group.is_provisional() && self.has_fatal_failures(group)
    }
}

impl RunTurn<'_> {
    /// Tells the generator, now and then, that a backlog has shrunk. This is called whenever a
    /// composite opens a frame, and does nothing unless that composite is a stream.
    pub(in crate::rules) fn report_backlog(&mut self, group: u32) {
        let group = self.run.groups.get(group);
        if group.is_provisional()
            && let Some(added) = &group.added
            && added.queued.len().is_multiple_of(FRAMES_PER_REPORT)
        {
            self.report_yield_limit(group.node);
        }
    }

    /// Tells the generator behind the stream at `row`, if one is running, that its limit has changed.
    pub(in crate::rules) fn report_yield_limit(&mut self, row: u32) {
        let producer = self.run.stream_owners(row).last();
        if let Some(producer) = producer
            && self.run.task_of(producer).is_some()
            && self.run.nodes.get(producer).status == NodeStatus::Leased
        {
            self.report_progress(producer);
        }
    }
}
