//! Event subscribers, indexed by run. One that falls behind is reset.

use std::collections::BTreeMap;
use std::sync::Weak;

use crossbeam_channel::{Sender, TrySendError};
use dagmar_common::ids::RunNo;
use dagmar_coordinator_core::effect::RunEvent;

use crate::raft::handle::{Interest, Watched};

#[derive(Default)]
pub struct Watchers {
    /// Watchers of one run, which cost nothing while other runs change.
    of_run: BTreeMap<RunNo, Vec<Watcher>>,
    /// Watchers of the starts and ends of all runs.
    of_ends: Vec<Watcher>,
    /// Watchers of all events.
    of_all: Vec<Watcher>,
    /// Whether a watcher may have to be reset.
    is_behind: bool,
}

struct Watcher {
    events: Sender<Watched>,
    /// Dropped events that the watcher does not know of yet.
    behind: u64,
    alive: Weak<()>,
}

impl Watchers {
    pub fn add(&mut self, interest: Interest, events: Sender<Watched>, alive: Weak<()>) {
        // Otherwise a client that watches an idle run again and again would fill the memory.
        self.of_run.retain(|_, several| {
            several.retain(|watcher| watcher.alive.strong_count() > 0);
            !several.is_empty()
        });
        let several = match interest {
            Interest::Run(run) => self.of_run.entry(run).or_default(),
            Interest::Ends => &mut self.of_ends,
            Interest::All => &mut self.of_all,
        };
        several.push(Watcher { events, behind: 0, alive });
    }

    pub fn tell(&mut self, event: &RunEvent) {
        let (run, is_end) = match event {
            RunEvent::Node { run, .. } | RunEvent::RunStarted { run, .. } => (run, false),
            RunEvent::RunEnded { run, .. } => (run, true),
        };
        if let Some(several) = self.of_run.get_mut(run) {
            self.is_behind |= tell(several, event);
            if is_end {
                // The stream ends with the run, unless the watcher is still owed a reset.
                several.retain(|watcher| watcher.behind > 0);
            }
            if several.is_empty() {
                self.of_run.remove(run);
            }
        }
        if !matches!(event, RunEvent::Node { .. }) {
            self.is_behind |= tell(&mut self.of_ends, event);
        }
        self.is_behind |= tell(&mut self.of_all, event);
    }

    /// Resets all watchers: the state has changed by a snapshot, without events.
    pub fn skip(&mut self) {
        let others = [&mut self.of_ends, &mut self.of_all];
        for watcher in self.of_run.values_mut().chain(others).flatten() {
            watcher.behind += 1;
            self.is_behind = true;
        }
    }

    /// Resets lagging watchers that have capacity again. Returns whether any are still behind.
    pub fn remind(&mut self) -> bool {
        if std::mem::take(&mut self.is_behind) {
            let others = [&mut self.of_ends, &mut self.of_all];
            for several in self.of_run.values_mut().chain(others) {
                several.retain_mut(|watcher| watcher.behind == 0 || watcher.remind());
                self.is_behind |= several.iter().any(|watcher| watcher.behind > 0);
            }
        }
        self.is_behind
    }
}

/// Sends an event to all watchers, drops disconnected ones, and returns whether any is behind.
fn tell(several: &mut Vec<Watcher>, event: &RunEvent) -> bool {
    let mut is_behind = false;
    several.retain_mut(|watcher| {
        let is_there = watcher.tell(event);
        is_behind |= watcher.behind > 0;
        is_there
    });
    is_behind
}

impl Watcher {
    /// False once the watcher has gone away.
    fn tell(&mut self, event: &RunEvent) -> bool {
        if self.behind > 0 {
            self.behind += 1;
            return true;
        }
        self.offer(Watched::Event(event.clone()), 1)
    }

    fn remind(&mut self) -> bool {
        let missed = std::mem::take(&mut self.behind);
        self.offer(Watched::Reset { missed }, missed)
    }

    /// Sends without blocking. If the channel is full, counts `missed` events as dropped.
    fn offer(&mut self, what: Watched, missed: u64) -> bool {
        match self.events.try_send(what) {
            Ok(()) => true,
            Err(TrySendError::Full(_)) => {
                self.behind = missed;
                true
            }
            Err(TrySendError::Disconnected(_)) => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use crossbeam_channel::bounded;
    use dagmar_common::ids::{LogIndex, NodeNo, SectionNo};
    use dagmar_common::record::{NodeStatus, RunStatus};
    use dagmar_common::time::WallTime;

    use super::*;

    fn started(run: u64) -> RunEvent {
        RunEvent::RunStarted { run: RunNo(run), index: LogIndex(run) }
    }

    fn ended(run: u64) -> RunEvent {
        RunEvent::RunEnded { run: RunNo(run), status: RunStatus::Failed, index: LogIndex(run) }
    }

    fn node(run: u64) -> RunEvent {
        RunEvent::Node {
            run: RunNo(run),
            section: SectionNo(0),
            node: NodeNo(0),
            indices: [].into(),
            status: NodeStatus::Ready,
            attempt: 1,
            earlier: 0,
            at: WallTime(0),
        }
    }

    #[test]
    fn a_lagging_watcher_is_reset_once_it_has_capacity_and_then_continues() {
        let (events, watched) = bounded(2);
        let mut watchers = Watchers::default();
        watchers.add(Interest::Ends, events, Weak::new());
        for run in 1..=4 {
            watchers.tell(&started(run));
        }
        assert!(watchers.remind(), "no room yet");
        let first = watched.try_iter().collect::<Vec<_>>();
        assert!(matches!(first[..], [Watched::Event(_), Watched::Event(_)]));
        assert!(!watchers.remind());
        watchers.tell(&started(5));
        let rest = watched.try_iter().collect::<Vec<_>>();
        assert!(matches!(rest[..], [Watched::Reset { missed: 2 }, Watched::Event(_)]));
        drop(watched);
        watchers.tell(&started(6));
        assert!(watchers.of_ends.is_empty());
    }

    #[test]
    fn dropped_watchers_of_idle_runs_do_not_pile_up() {
        let mut watchers = Watchers::default();
        for run in [1, 1, 2, 2] {
            watchers.add(Interest::Run(RunNo(run)), bounded(1).0, Weak::new());
        }
        assert_eq!(watchers.of_run.values().flatten().count(), 1);
    }

    #[test]
    fn a_watcher_gets_the_events_that_it_asked_for_and_no_others() {
        let mut watchers = Watchers::default();
        let alive = Arc::new(());
        let mut watch = |interest| {
            let (events, watched) = bounded(100);
            watchers.add(interest, events, Arc::downgrade(&alive));
            watched
        };
        let (one, ends, all) =
            (watch(Interest::Run(RunNo(1))), watch(Interest::Ends), watch(Interest::All));
        for event in [started(2), node(1), node(2), node(2), ended(1), node(2)] {
            watchers.tell(&event);
        }
        let events = |watched: &crossbeam_channel::Receiver<Watched>| {
            let told = watched.try_iter().map(|one| match one {
                Watched::Event(event) => event,
                Watched::Reset { .. } => panic!("there is room"),
            });
            told.collect::<Vec<_>>()
        };
        assert_eq!(events(&one), [node(1), ended(1)]);
        assert_eq!(events(&ends), [started(2), ended(1)]);
        assert_eq!(events(&all).len(), 6);
        assert!(one.recv().is_err(), "the stream of an ended run is closed");
        assert!(watchers.of_run.is_empty());
    }
}
