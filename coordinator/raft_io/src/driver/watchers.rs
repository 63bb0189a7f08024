//! Event subscribers, indexed by run. One that falls behind is reset.
//!
//! The driver must never wait for a slow subscriber. When a subscriber's queue is full, its events
//! are dropped and counted. Once there is room, it gets a `WatchItem::Reset`, which tells it to
//! read the state again.

use std::sync::Weak;

use crossbeam_channel::Sender;
use dagmar_state_types::effect::RunEvent;
use dagmar_types::collections::{SortedMap, SortedSet};

use crate::handle::{WATCHER_BACKLOG_MAX, WatchFilter, WatchItem};

#[derive(Default)]
pub struct Watchers {
    /// Watchers of one run cost nothing while other runs change.
    by_filter: SortedMap<WatchFilter, Vec<Watcher>>,
    /// The filters of the watchers that may have to be reset.
    lagging: SortedSet<WatchFilter>,
    /// How many watchers may be added before we look for abandoned ones again.
    additions_until_cleanup: usize,
}

struct Watcher {
    events: Sender<WatchItem>,
    /// Dropped events that the watcher does not know of yet.
    dropped: u64,
    /// Has no strong references once the client has dropped its `Subscription`.
    alive: Weak<()>,
    /// False once an attempt to send has found the client gone.
    is_connected: bool,
}

impl Watchers {
    pub fn add(&mut self, filter: WatchFilter, events: Sender<WatchItem>, alive: Weak<()>) {
        if self.additions_until_cleanup == 0 {
            self.remove_abandoned();
        } else {
            self.additions_until_cleanup -= 1;
        }
        self.by_filter.entry(filter).or_default().push(Watcher {
            events,
            dropped: 0,
            alive,
            is_connected: true,
        });
    }

    /// Removes the watchers whose clients are gone. Sending an event would detect them too,
    /// but an idle run has no events, so its watchers would pile up.
    fn remove_abandoned(&mut self) {
        for watchers in self.by_filter.values_mut() {
            watchers.retain(|watcher| watcher.alive.strong_count() > 0);
        }
        self.by_filter.retain(|_, watchers| !watchers.is_empty());
        // The next cleanup waits until the watchers have doubled, so its cost for each is constant.
        self.additions_until_cleanup = self.by_filter.values().map(Vec::len).sum();
    }

    pub fn publish(&mut self, event: &RunEvent) {
        let (run, is_end) = match event {
            RunEvent::Node { run, .. }
            | RunEvent::RunStarted { run, .. }
            | RunEvent::Warning { run, .. } => (run, false),
            RunEvent::RunEnded { run, .. } => (run, true),
        };
        self.broadcast(WatchFilter::Run(*run), event);
        if is_end || matches!(event, RunEvent::RunStarted { .. }) {
            self.broadcast(WatchFilter::Lifecycle, event);
        }
        self.broadcast(WatchFilter::All, event);
    }

    /// Sends an event to the watchers with a filter, and drops those that are done.
    fn broadcast(&mut self, filter: WatchFilter, event: &RunEvent) {
        let Some(watchers) = self.by_filter.get_mut(&filter) else {
            return;
        };
        for watcher in watchers.iter_mut() {
            watcher.send(event);
            if watcher.dropped > 0 {
                self.lagging.insert(filter);
            }
        }

        watchers.retain(|watcher| watcher.is_connected);
        if matches!(
            (filter, event),
            (WatchFilter::Run(_), RunEvent::RunEnded { .. })
        ) {
            // The stream ends with the run, unless the watcher is still owed a reset.
            watchers.retain(|watcher| watcher.dropped > 0);
        }
        if watchers.is_empty() {
            self.by_filter.remove(&filter);
        }
    }

    /// Resets all watchers: the state has changed by a snapshot, without events.
    pub fn reset_all(&mut self) {
        for watcher in self.by_filter.values_mut().flatten() {
            watcher.dropped += 1;
        }
        self.lagging.extend(self.by_filter.keys().copied());
    }

    /// Resets lagging watchers that have capacity again. Returns whether any are still behind.
    pub fn send_resets(&mut self) -> bool {
        for filter in std::mem::take(&mut self.lagging) {
            let Some(watchers) = self.by_filter.get_mut(&filter) else {
                continue;
            };
            for watcher in watchers.iter_mut() {
                if watcher.dropped > 0 {
                    watcher.send_reset();
                }
            }
            watchers.retain(|watcher| watcher.is_connected);
            if watchers.iter().any(|watcher| watcher.dropped > 0) {
                self.lagging.insert(filter);
            }
        }
        !self.lagging.is_empty()
    }
}

impl Watcher {
    fn send(&mut self, event: &RunEvent) {
        // Keep dropping until the reset is sent, so that no event overtakes the notice of the gap.
        if self.dropped > 0 || !self.try_send(WatchItem::Event(event.clone())) {
            self.dropped += 1;
        }
    }

    fn send_reset(&mut self) {
        let missed = self.dropped;
        if self.try_send(WatchItem::Reset { missed }) {
            self.dropped = 0;
        }
    }

    /// Sends without blocking, and updates `is_connected`. Returns false if the queue is full.
    fn try_send(&mut self, item: WatchItem) -> bool {
        if self.events.len() >= WATCHER_BACKLOG_MAX {
            self.is_connected = self.alive.strong_count() > 0;
            return false;
        }
        self.is_connected = self.events.send(item).is_ok();
        true
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use crossbeam_channel::{bounded, unbounded};
    use dagmar_run_log::{NodeStatus, RunStatus};
    use dagmar_types::ids::{LogIndex, NodeNo, RunNo, SectionNo};
    use dagmar_types::time::WallTime;

    use super::*;

    fn started(run: u64) -> RunEvent {
        RunEvent::RunStarted {
            run: RunNo(run),
            index: LogIndex(run),
        }
    }

    fn ended(run: u64) -> RunEvent {
        RunEvent::RunEnded {
            run: RunNo(run),
            status: RunStatus::Failed,
            index: LogIndex(run),
        }
    }

    fn node(run: u64) -> RunEvent {
        RunEvent::Node {
            run: RunNo(run),
            section: SectionNo(0),
            node: NodeNo(0),
            indices: [].into(),
            status: NodeStatus::Ready,
            attempt: 1,
            earlier_attempts: 0,
            at: WallTime(0),
        }
    }

    #[test]
    fn a_lagging_watcher_is_reset_once_it_has_capacity_and_then_continues() {
        let (events, watched) = unbounded();
        let alive = Arc::new(());
        let mut watchers = Watchers::default();
        watchers.add(WatchFilter::Lifecycle, events, Arc::downgrade(&alive));
        for run in 0..WATCHER_BACKLOG_MAX as u64 + 2 {
            watchers.publish(&started(run));
        }

        assert!(watchers.send_resets(), "the channel is full");
        let first = watched.try_iter().collect::<Vec<_>>();
        assert_eq!(first.len(), WATCHER_BACKLOG_MAX);
        assert!(first.iter().all(|item| matches!(item, WatchItem::Event(_))));
        assert!(!watchers.send_resets());

        watchers.publish(&started(5));
        let rest = watched.try_iter().collect::<Vec<_>>();
        assert!(matches!(
            rest[..],
            [WatchItem::Reset { missed: 2 }, WatchItem::Event(_)]
        ));

        drop(watched);
        watchers.publish(&started(6));
        assert!(!watchers.by_filter.contains_key(&WatchFilter::Lifecycle));
    }

    #[test]
    fn dropped_watchers_of_idle_runs_do_not_pile_up() {
        let mut watchers = Watchers::default();
        for run in [1, 1, 2, 2] {
            watchers.add(WatchFilter::Run(RunNo(run)), bounded(1).0, Weak::new());
        }
        assert_eq!(watchers.by_filter.values().flatten().count(), 1);
    }

    #[test]
    fn a_watcher_gets_only_the_events_that_it_subscribed_to() {
        let mut watchers = Watchers::default();
        let alive = Arc::new(());
        let mut watch = |filter| {
            let (events, watched) = bounded(100);
            watchers.add(filter, events, Arc::downgrade(&alive));
            watched
        };

        let one = watch(WatchFilter::Run(RunNo(1)));
        let ends = watch(WatchFilter::Lifecycle);
        let all = watch(WatchFilter::All);
        for event in [started(2), node(1), node(2), node(2), ended(1), node(2)] {
            watchers.publish(&event);
        }

        let events = |watched: &crossbeam_channel::Receiver<WatchItem>| {
            let received = watched.try_iter().map(|item| match item {
                WatchItem::Event(event) => event,
                WatchItem::Reset { .. } => panic!("the channel has capacity"),
            });
            received.collect::<Vec<_>>()
        };

        assert_eq!(events(&one), [node(1), ended(1)]);
        assert_eq!(events(&ends), [started(2), ended(1)]);
        assert_eq!(events(&all).len(), 6);
        assert!(one.recv().is_err(), "the stream of an ended run is closed");
        assert!(!watchers.by_filter.contains_key(&WatchFilter::Run(RunNo(1))));
    }
}
