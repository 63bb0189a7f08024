//! Keeps a map only a few items ahead of the streams that it feeds.
//!
//! While such a stream is behind, the map's queue of ready trials is held. That bounds the results
//! which wait to be read, and frees the CPUs for a consumer that needs more than one item releases.
//!
//! A queue is held only while the map or a stream after it has a lease. That lease ends by itself,
//! so nothing deadlocks. If all have ended and still no consumer starts, the map continues freely
//! until one does.
//!
//! The interpreter's `streams::backpressure` does the same for a generator. Changing the constants
//! below needs a new rule level.

use dagmar_interpreter::state::composite::GroupRow;
use dagmar_interpreter::state::ready_queues::{Backpressure, ReadyQueue};
use dagmar_interpreter::state::run::RunRow;

use super::stream_stages::is_competing_model;
use crate::state::SchedulerState;

/// The items that may wait in a stream for each one that has a lease.
const BACKLOG_PER_LEASE: u64 = 2;
/// The further queues of a run are never held, because each grant reviews all of these.
const REVIEWED_QUEUES_MAX: usize = 128;

impl SchedulerState {
    /// Decides anew which queues of a run are held. Returns whether it has released one.
    pub(super) fn review_backpressure(&mut self, run_index: u32) -> bool {
        let run = self.runs.get(run_index);
        if run.graph.streams.consumers.is_empty() {
            return false;
        }
        let mut queues = run.queues.iter().take(REVIEWED_QUEUES_MAX);
        if queues.any(|queue| is_competing_model(self.placer.classes[queue.class].stream_stage)) {
            return false;
        }
        let mut has_released = false;
        for index in 0..run.queues.len().min(REVIEWED_QUEUES_MAX) {
            let run = self.runs.get(run_index);
            let backpressure = self.backpressure_on(run, &run.queues[index]);
            if backpressure != run.queues[index].backpressure {
                let queues = &mut self.runs.get_mut(run_index).queues;
                has_released |= queues[index].backpressure == Backpressure::Holding;
                queues.apply_backpressure(index, backpressure);
            }
        }
        has_released
    }

    fn backpressure_on(&self, run: &RunRow, queue: &ReadyQueue) -> Backpressure {
        let Some(map) = producer_in(run, queue) else {
            return Backpressure::Off;
        };

        // Slow producers keep up with a fast consumer only if many of them run at once. So each one
        // that could run and does not allows a longer backlog.
        let class = &self.placer.classes[queue.class];
        let processes = self.workers.capacity / u64::from(class.cpu_millis());
        let producers = processes.saturating_mul(class.trials_per_process().into());
        let idle_producers = producers.saturating_sub(map.leased.into());
        if !streams_after(run, map).any(|stream| is_behind(run, stream, idle_producers)) {
            return Backpressure::Off;
        }

        let has_drained = map.leased == 0 || queue.backpressure == Backpressure::Lifted;
        if has_drained && !has_leases_after(run, map) {
            Backpressure::Lifted
        } else {
            Backpressure::Holding
        }
    }
}

/// The map whose items are in the queue, if it feeds a stream. None if the queue has more trials
/// than that map, because other steps would be held with them.
fn producer_in<'a>(run: &'a RunRow, queue: &ReadyQueue) -> Option<&'a GroupRow> {
    let frame = run.frames.get(run.nodes.get(queue.first_row()?).frame);
    if frame.is_root() {
        return None;
    }
    let map = run.groups.get(frame.group);
    let is_producer = run.produces_items(map.node) && has_simple_items(run, map);
    let ready = map.counts.active.saturating_sub(map.leased.into());
    (is_producer && u64::from(queue.len) <= ready).then_some(map)
}

/// The streams that a map feeds directly, and that work off their backlogs without its end.
fn streams_after<'a>(run: &'a RunRow, map: &GroupRow) -> impl Iterator<Item = &'a GroupRow> {
    let consumers = run.stream_consumers(map.node).into_iter();
    consumers
        .filter_map(|row| run.started_group(row))
        .map(|group| run.groups.get(group))
        .filter(|stream| has_simple_items(run, stream) && !run.is_stream_suspended(stream))
}

/// False if an item has nested steps or calls. Its lease could then wait for a trial that is held.
fn has_simple_items(run: &RunRow, map: &GroupRow) -> bool {
    !run.graph.frame_costs(map.body).has_composites
}

/// Whether the backlog of a stream is full. A batch counts only once it is complete.
fn is_behind(run: &RunRow, stream: &GroupRow, idle_producers: u64) -> bool {
    let queued = stream.added.as_ref().map_or(0, |added| added.queued.len());
    let backlog = queued as u64 + u64::from(stream.open.saturating_sub(stream.leased));
    let batch = u64::from(run.batch_size(stream.node).unwrap_or(1));
    backlog >= BACKLOG_PER_LEASE * u64::from(stream.leased.max(1)) + idle_producers / batch
}

fn has_leases_after(run: &RunRow, map: &GroupRow) -> bool {
    streams_after(run, map).any(|stream| stream.leased > 0 || has_leases_after(run, stream))
}
