//! Streams of a run's changes for clients. Each event is resolved against the state.
//!
//! The driver's events identify a step only by numbers. A thread for each client selects the events
//! of interest, and looks up the step's path and result. A failure that will be retried has no
//! event of its own: it shows as the step becoming `Waiting` or `Ready` for the next attempt.

use std::sync::Arc;

use crossbeam_channel::{Receiver, Sender, bounded, select};
use dagmar_daemon::budgets::allowance;
use dagmar_daemon::panics::isolate;
use dagmar_daemon::spawn_thread;
use dagmar_raft_io::handle::{HoldGuard, ROWS_PER_READ, WatchFilter, WatchItem};
use dagmar_run_log::watch::{RunChange, StepChange, WatchDetail};
use dagmar_run_log::{NodeStatus, RunStatus, RunSummary};
use dagmar_scheduler::query::RunView;
use dagmar_state_types::effect::RunEvent;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::error::Error;
use dagmar_types::ids::{LogIndex, NodeNo, RunId, RunNo, SectionNo};
use dagmar_types::time::WallTime;

use crate::engine::live_runs::{LiveRuns, copied_run, run_log_of};
use crate::views::watch_replay::{attempt_end, missed_changes};

/// Changes that wait for a slow reader; beyond that this thread blocks, and the driver drops and
/// counts events.
const CHANGES_MAX: usize = 256;

/// With `after`, first replays the changes after that log index.
pub fn watch(
    live: &LiveRuns,
    run: &RunId,
    detail: WatchDetail,
    after: Option<LogIndex>,
) -> Result<Receiver<RunChange>, Error> {
    let number = live.read_run(run, |view| view.number())?;
    let live = &live.monotonic();
    // Subscribe before copying. A change in between is deduplicated by its index.
    let events = live.handle.watch(WatchFilter::Run(number))?;

    let (changes, receiver) = bounded(CHANGES_MAX);
    let mut watcher = Watcher::new(live.clone(), run.clone(), number, detail, changes);

    // Read the end before responding: a run that ended before the watcher took its hold may leave
    // the state at any moment.
    let mut replayed = Vec::new();
    let end;
    if let Some(after) = after {
        let (state, running_trials) = live.copy_of_run(run)?;
        watcher.replayed_until = state.last_applied();
        end = end_of(&copied_run(&state, run)?.summary());
        let log = run_log_of(state, running_trials, run, None)?;
        replayed = missed_changes(
            log.entries,
            detail,
            after,
            &log.record,
            &allowance::after_loading,
        )?;
    } else {
        end = live.read_run(run, |view| end_of(&view.summary()))?;
    }

    let work = move || {
        for change in replayed {
            if !watcher.send(RunChange::Step(change)) {
                return;
            }
        }
        match end {
            Some(end) => drop(watcher.send(end)),
            None => watcher.run(&events),
        }
    };
    // A panic must end only this stream. If it ended the process, the client would repeat its request
    // and crash the next leader too.
    spawn_thread("watch", move || isolate(work).unwrap_or_default())?;
    Ok(receiver)
}

/// Watches the only run of a process from its beginning, or from where it resumes. Call it before
/// the submission, so that no change is missed.
pub fn follow(live: &LiveRuns, detail: WatchDetail) -> Result<Receiver<RunChange>, Error> {
    let events = live.handle.watch(WatchFilter::All)?;
    let (changes, receiver) = bounded(CHANGES_MAX);
    let live = live.clone();
    let work = move || {
        let Some((run, number)) = first_run(&live, &events) else {
            return;
        };
        let Ok(at) = live.read_run(&run, |view| view.summary().submitted_at) else {
            return;
        };
        let watcher = Watcher::new(live, run, number, detail, changes);
        if watcher.send(RunChange::Started { at }) {
            watcher.run(&events);
        }
    };
    spawn_thread("follow", work)?;
    Ok(receiver)
}

/// Returns the first run, waiting for it if necessary; None if the driver has stopped.
fn first_run(live: &LiveRuns, events: &Receiver<WatchItem>) -> Option<(RunId, RunNo)> {
    loop {
        let first = live.handle.read(|state| {
            let view = state.runs().next()?;
            Some((view.run_id().clone(), view.number()))
        });
        match first {
            Ok(Some(first)) => return Some(first),
            // No node events are lost here: there are none before the first run.
            Ok(None) => events.recv().ok()?,
            Err(_) => return None,
        };
    }
}

struct Watcher {
    live: LiveRuns,
    run: RunId,
    number: RunNo,
    detail: WatchDetail,
    changes: Sender<RunChange>,
    /// Nodes that wait before another attempt.
    backing_off: SortedSet<NodeKey>,
    /// The attempt that a node is leased for, if it is not the first.
    retry_attempts: SortedMap<NodeKey, u32>,
    /// Changes up to this log index have been replayed from the run log.
    replayed_until: LogIndex,
    /// Keeps the run in the state after its end, until its last changes have been looked up.
    _hold: HoldGuard,
}

/// A node, with its item index in each enclosing map.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct NodeKey {
    section: SectionNo,
    node: NodeNo,
    indices: Arc<[u32]>,
}

/// A changed node, to be looked up.
struct NodeChange {
    key: NodeKey,
    status: NodeStatus,
    attempt: u32,
    /// Attempts of earlier generations, which `attempt` does not count.
    earlier_attempts: u32,
    at: WallTime,
}

impl NodeChange {
    /// Whether the node is queued for another attempt, which means that the previous one has failed.
    fn is_retry(&self) -> bool {
        self.attempt > 1 && matches!(self.status, NodeStatus::Ready | NodeStatus::Waiting)
    }
}

impl Watcher {
    fn new(
        live: LiveRuns,
        run: RunId,
        number: RunNo,
        detail: WatchDetail,
        changes: Sender<RunChange>,
    ) -> Self {
        Watcher {
            _hold: live.handle.hold(number),
            live,
            run,
            number,
            detail,
            changes,
            backing_off: SortedSet::new(),
            retry_attempts: SortedMap::new(),
            replayed_until: LogIndex(0),
        }
    }

    /// Runs until the run has ended, the reader has gone, or the driver has stopped.
    fn run(mut self, events: &Receiver<WatchItem>) {
        let mut end = self.read_end();
        while end.is_none() {
            let first = select! {
                recv(events) -> first => first.ok(),
                recv(self.live.closed) -> _ => None,
            };
            let Some(first) = first else { return };
            let rest = events.try_iter().take(ROWS_PER_READ);
            let Some(may_have_ended) = self.process_events(std::iter::once(first).chain(rest))
            else {
                return;
            };
            if may_have_ended {
                end = self.read_end();
            }
        }

        // The state can show the end while earlier events are still queued. Send those first.
        let remaining = events.try_iter().take(events.len()).collect::<Vec<_>>();
        for part in remaining.chunks(ROWS_PER_READ) {
            if self.process_events(part.iter().cloned()).is_none() {
                return;
            }
        }
        if let Some(end) = end {
            self.send(end);
        }
    }

    /// Sends the changes for these events. Returns whether the run may have ended, or None once the
    /// reader has gone or the driver has stopped.
    fn process_events(&mut self, items: impl IntoIterator<Item = WatchItem>) -> Option<bool> {
        let mut changed = Vec::new();
        let mut may_have_ended = false;
        let mut dropped = 0;
        for item in items {
            match item {
                WatchItem::Event(RunEvent::Node {
                    run,
                    section,
                    node,
                    indices,
                    status,
                    attempt,
                    earlier_attempts,
                    at,
                }) if run == self.number => {
                    let key = NodeKey {
                        section,
                        node,
                        indices,
                    };
                    let change = NodeChange {
                        key,
                        status,
                        attempt,
                        earlier_attempts,
                        at,
                    };
                    if self.admit(&change) {
                        changed.push(change);
                    }
                }
                WatchItem::Event(RunEvent::Warning {
                    run,
                    path,
                    message,
                    at,
                }) if run == self.number => {
                    let earlier = std::mem::take(&mut changed);
                    let warning = RunChange::Warning { at, path, message };
                    if !self.send_changes(earlier) || !self.send(warning) {
                        return None;
                    }
                }
                WatchItem::Event(RunEvent::RunEnded { run, .. }) if run == self.number => {
                    may_have_ended = true;
                }
                WatchItem::Event(_) => {}
                WatchItem::Reset { missed } => dropped += missed,
            }
        }

        if dropped > 0 && !self.send(RunChange::Missed { count: dropped }) {
            return None;
        }
        if !self.send_changes(changed) {
            return None;
        }
        // The end of the run may have been among the dropped events.
        Some(may_have_ended || dropped > 0)
    }

    /// Whether the client gets this change. Call it once for each change, in their order.
    ///
    /// The failure of an attempt must be reported only once, but the node can become `Waiting` or
    /// `Ready` for the next attempt several times. So this also tracks the retries of each node.
    fn admit(&mut self, change: &NodeChange) -> bool {
        let is_restart = self.track_retry_lease(change);
        if is_restart {
            return false;
        }
        // Track before filtering: a change that the client does not get can end a wait too.
        let is_reported = self.track_backoff(change);
        !is_reported && self.matches_detail(change)
    }

    /// Updates `retry_attempts`. Returns true if a retry was leased, was lost, and is now queued
    /// again under the same attempt number. That looks like another failure, but is none.
    fn track_retry_lease(&mut self, change: &NodeChange) -> bool {
        let NodeChange {
            status, attempt, ..
        } = *change;
        if attempt <= 1 {
            return false;
        }
        let key = change.key.clone();
        if status == NodeStatus::Leased {
            self.retry_attempts.insert(key, attempt);
            return false;
        }
        let leased_attempt = self.retry_attempts.remove(&key);
        let is_restart = leased_attempt == Some(attempt) && !status.has_ended();
        if is_restart && status == NodeStatus::Waiting {
            // The `Ready` at the end of this wait is no new failure either.
            self.backing_off.insert(key);
        }
        is_restart
    }

    /// Updates `backing_off`. Returns true if the change only continues or ends a backoff, whose
    /// cause was reported when it began.
    fn track_backoff(&mut self, change: &NodeChange) -> bool {
        let was_backing_off = if change.status == NodeStatus::Waiting {
            !self.backing_off.insert(change.key.clone())
        } else {
            self.backing_off.remove(&change.key)
        };
        was_backing_off && matches!(change.status, NodeStatus::Waiting | NodeStatus::Ready)
    }

    fn matches_detail(&self, change: &NodeChange) -> bool {
        let status = change.status;
        let is_inside_map = !change.key.indices.is_empty();
        match self.detail {
            WatchDetail::AllChanges => true,
            // The steps inside maps can be very many, so their successes are omitted.
            WatchDetail::Steps if is_inside_map && status == NodeStatus::Succeeded => false,
            WatchDetail::Steps => {
                status.has_ended() || status == NodeStatus::Waiting || change.is_retry()
            }
        }
    }

    /// Looks up the steps and sends their changes. False if the stream cannot continue.
    fn send_changes(&self, changed: Vec<NodeChange>) -> bool {
        if changed.is_empty() {
            return true;
        }
        let changes = self.live.read_run(&self.run, move |view| {
            changed
                .iter()
                .filter_map(|node| step_change(view, node))
                .collect::<Vec<_>>()
        });
        let Ok(changes) = changes else { return false };
        for change in changes {
            // Skip what `watch` has replayed. Index 0 means that the change has no known
            // index.
            let is_new = change.index == LogIndex(0) || change.index > self.replayed_until;
            if is_new && !self.send(RunChange::Step(change)) {
                return false;
            }
        }
        true
    }

    /// The end of the run, once it has ended.
    fn read_end(&self) -> Option<RunChange> {
        self.live
            .read_run(&self.run, |view| end_of(&view.summary()))
            .ok()?
    }

    /// False once the reader has gone.
    fn send(&self, change: RunChange) -> bool {
        self.changes.send(change).is_ok()
    }
}

fn end_of(run: &RunSummary) -> Option<RunChange> {
    if run.status == RunStatus::Running {
        return None;
    }
    let status = run.status;
    let reason = run.reason.as_str().into();
    Some(RunChange::Ended {
        at: run.ended_at?,
        status,
        reason,
    })
}

/// Looks up the step of an event, and builds the change that the client gets.
fn step_change(view: &RunView<'_>, changed: &NodeChange) -> Option<StepChange> {
    let NodeChange {
        key,
        status,
        attempt,
        earlier_attempts,
        at,
    } = changed;
    let record = view.step(key.section, key.node, &key.indices)?;
    let is_retry = changed.is_retry();
    // The event of a retry names the next attempt, but the one to report is the one that failed.
    let reported_attempt = earlier_attempts + if is_retry { attempt - 1 } else { *attempt };
    let reports_end = is_retry || (status.has_ended() && *status != NodeStatus::Skipped);
    let ended = if reports_end {
        attempt_end(&record, reported_attempt)
    } else {
        None
    };

    // A step that is cancelled between attempts, such as between two polls, has a failed last
    // attempt. That failure is not the result of the step.
    let ended = ended.filter(|(_, end)| {
        *status != NodeStatus::Cancelled || end.status != dagmar_run_log::AttemptStatus::Failed
    });
    let at = match &ended {
        Some((ended_at, _)) if *ended_at > WallTime(0) => *ended_at,
        // The step had no process, or its end was not seen.
        _ => *at,
    };

    // Find the log entry that has caused the change. A client that reconnects resumes from it.
    let index = match status {
        NodeStatus::Leased => record.attempts.last().map(|last| last.grant_index),
        _ if is_retry => record
            .attempt(reported_attempt)
            .map(|failed| failed.record_index),
        _ if status.has_ended() => record.end_index,
        _ => None,
    };

    let has_failed = is_retry || *status == NodeStatus::Failed;
    let item = if has_failed {
        view.item(key.section, &key.indices)
    } else {
        None
    };
    Some(StepChange {
        index: index.unwrap_or_default(),
        at,
        path: record.path.clone(),
        status: *status,
        attempt: if record.attempts.is_empty() {
            0
        } else {
            earlier_attempts + attempt
        },
        ended: ended.map(|(_, end)| end),
        reason: record.reason,
        item: item.unwrap_or_default().into(),
    })
}

#[cfg(test)]
mod tests;
