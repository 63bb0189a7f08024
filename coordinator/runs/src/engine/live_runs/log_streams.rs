//! Streams the output of a live run's steps, for `dagmar logs`: either what exists now, or
//! everything until the run or a step ends. Each client has a [`LogFollower`] on a thread of its
//! own.
//!
//! The state is copied once, to find the existing attempts. After that, only the steps named by the
//! run's events are looked up.

mod merge;

use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, after, bounded, never, select};
use dagmar_api::RunAccess;
use dagmar_daemon::panics::isolated;
use dagmar_daemon::spawn_thread;
use dagmar_history::logs::{self, FRAGMENTS_MAX};
use dagmar_raft_io::handle::{HoldGuard, ROWS_PER_READ, WatchFilter, WatchItem};
use dagmar_raft_io::refusals::no_such_run;
use dagmar_run_log::watch::{LogFragment, LogQuery};
use dagmar_run_log::{
    AttemptProcess, AttemptRecord, AttemptStatus, NodeRecord, NodeStatus, RunLogEntry, RunStatus,
    unfold,
};
use dagmar_state_types::effect::RunEvent;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::error::{Code, Error};
use dagmar_types::graph::is_inside;
use dagmar_types::ids::{LogIndex, RunId, RunNo};
use merge::LogMerger;

use crate::engine::live_runs::LiveRuns;

/// The poll interval for the output of running attempts. Polling reads the worker's segments, never
/// the state.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub fn logs(
    live: &LiveRuns,
    run: &RunId,
    query: LogQuery,
) -> Result<Receiver<Result<LogFragment, Error>>, Error> {
    let (number, status) = live.read_run(run, |view| (view.number(), view.status()))?;
    // Send the output of an ended run step by step, so that archiving does not change the order.
    if status != RunStatus::Running && !query.follow {
        return logs::stream_stored(live.run_log(run)?.entries, live.logs.clone(), query);
    }

    let hold = live.handle.hold(number);
    // Subscribe before the first read, so that a change in between is seen twice, not missed.
    let events = live.handle.watch(WatchFilter::Run(number))?;
    let (fragments, receiver) = bounded(FRAGMENTS_MAX);
    let mut follower = LogFollower {
        live: live.clone(),
        run: run.clone(),
        number,
        query,
        fragments: fragments.clone(),
        open: SortedMap::new(),
        finished: SortedSet::new(),
        has_step_ended: false,
        _hold: hold,
    };

    // Read before responding: the run may have been archived just before the hold was taken.
    let has_run_ended = follower.reload()?;
    let produce = move || {
        let followed = isolated(|| match follower.run(&events, has_run_ended) {
            Ok(()) | Err(StreamEnd::ClientGone) => Ok(()),
            Err(StreamEnd::Error(error)) => Err(error),
        });
        if let Err(error) = followed {
            // The reader may have gone away.
            let _ = fragments.send(Err(error));
        }
    };
    spawn_thread("logs", produce)?;
    Ok(receiver)
}

struct LogFollower {
    live: LiveRuns,
    run: RunId,
    number: RunNo,
    query: LogQuery,
    fragments: Sender<Result<LogFragment, Error>>,
    /// Attempts whose output is not sent completely.
    open: SortedMap<AttemptKey, OpenAttempt>,
    finished: SortedSet<AttemptKey>,
    /// Whether the followed step had ended in the last copy of the state.
    has_step_ended: bool,
    _hold: HoldGuard,
}

/// A step's path, an attempt number, and the log entry that granted it. The number is not enough: a
/// lost attempt and its replacement share it. Attempts of earlier generations, whose entries are in
/// another log, sort first.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct AttemptKey {
    path: Arc<str>,
    number: u32,
    grant_index: LogIndex,
}

struct OpenAttempt {
    attempt: AttemptRecord,
    bytes_sent: u64,
}

enum StreamEnd {
    /// The client closed the stream.
    ClientGone,
    Error(Error),
}

impl From<Error> for StreamEnd {
    fn from(error: Error) -> Self {
        StreamEnd::Error(error)
    }
}

/// The result of polling an attempt.
#[derive(PartialEq, Eq)]
enum PollResult {
    NewOutput,
    Idle,
    /// The attempt has ended, and the location of its output is about to be recorded.
    Ending,
    /// All output is sent.
    Finished,
}

/// The result of polling all open attempts.
struct PollSummary {
    has_new_output: bool,
    /// Whether the end of an attempt is about to be recorded.
    is_ending: bool,
    /// Whether there is output to follow that cannot be read until the store is back.
    is_waiting_for_store: bool,
}

/// Why a follower continues after a poll.
enum Wakeup {
    Event(WatchItem),
    /// It is time to poll the open attempts again.
    Poll,
    EventsClosed,
}

impl LogFollower {
    fn run(
        mut self,
        events: &Receiver<WatchItem>,
        mut has_run_ended: bool,
    ) -> Result<(), StreamEnd> {
        loop {
            let PollSummary {
                has_new_output,
                is_ending,
                is_waiting_for_store,
            } = self.send_output()?;
            let is_step_finished = self.has_step_ended && self.open.is_empty();
            // Even without `follow`, wait for an ending attempt. Its output cannot be read until its
            // end is recorded.
            let expects_more = self.query.follow || is_ending;
            let is_finished = has_run_ended || is_step_finished || !expects_more;
            if is_finished && !has_new_output && !is_waiting_for_store {
                return Ok(());
            }

            // While output flows, poll again at once.
            let wakeup = if has_new_output {
                events.try_recv().map_or(Wakeup::Poll, Wakeup::Event)
            } else if has_run_ended {
                // No more events will come, and their closed channel would end each wait at once.
                self.wait(&never())?
            } else {
                self.wait(events)?
            };
            match wakeup {
                Wakeup::Event(first) => {
                    let rest = events.try_iter().take(events.len());
                    has_run_ended |= self.process_events(std::iter::once(first).chain(rest))?;
                }
                Wakeup::Poll => {}
                // Either the run has ended, or the driver has stopped and `reload` fails.
                Wakeup::EventsClosed => has_run_ended = self.reload()?,
            }
        }
    }

    fn wait(&self, events: &Receiver<WatchItem>) -> Result<Wakeup, StreamEnd> {
        // With no attempt open, only an event can bring more output, so no timer is needed.
        let timer = if self.open.is_empty() {
            never()
        } else {
            after(POLL_INTERVAL)
        };
        select! {
            recv(events) -> event => Ok(event.map_or(Wakeup::EventsClosed, Wakeup::Event)),
            recv(timer) -> _ => Ok(Wakeup::Poll),
            recv(self.live.closed) -> _ => Err(StreamEnd::ClientGone),
        }
    }

    /// Reads all attempts from a copy of the state; true if the run has ended.
    fn reload(&mut self) -> Result<bool, Error> {
        let (state, _) = self.live.copy_of_run(&self.run)?;
        // The copy does not know which attempts have started, so those waiting for CPUs on their
        // worker count as running: they may start at any moment, without an event.
        let view = state
            .run(self.number)
            .ok_or_else(|| no_such_run(&self.run))?;
        for entry in view.node_records() {
            unfold::<Error>(entry, &mut |entry| {
                match entry {
                    RunLogEntry::Node(node) => {
                        self.track_attempts(&node);
                        self.has_step_ended |= self.ends_stream(&node.path, node.status);
                    }
                    RunLogEntry::Frame(frame) => {
                        self.has_step_ended |= self.ends_stream(&frame.path, frame.status);
                    }
                    RunLogEntry::Repeated(_) => {}
                }
                Ok(())
            })?;
        }
        Ok(view.status() != RunStatus::Running)
    }

    /// Looks up the steps that changed; true if the run has ended.
    fn process_events(
        &mut self,
        items: impl Iterator<Item = WatchItem>,
    ) -> Result<bool, StreamEnd> {
        let mut nodes = SortedSet::new();
        let mut has_run_ended = false;
        let mut has_missed = false;
        for watched in items {
            match watched {
                WatchItem::Event(RunEvent::Node {
                    section,
                    node,
                    indices,
                    ..
                }) => {
                    nodes.insert((section, node, indices));
                }
                WatchItem::Event(RunEvent::RunEnded { .. }) => has_run_ended = true,
                WatchItem::Event(RunEvent::RunStarted { .. } | RunEvent::Warning { .. }) => {}
                WatchItem::Reset { .. } => has_missed = true,
            }
        }

        if has_missed {
            return Ok(self.reload()?);
        }
        for part in Vec::from_iter(nodes).chunks(ROWS_PER_READ) {
            let nodes = part.to_vec();
            let number = self.number;
            let changed = self.live.read(move |state| {
                let view = state.run(number)?;
                let steps = nodes.iter().filter_map(|(section, node, indices)| {
                    Some((
                        view.step(*section, *node, indices)?,
                        view.has_frame_ended(*section, indices),
                    ))
                });
                Some(steps.collect::<Vec<_>>())
            })?;
            for (node, has_frame_ended) in changed.ok_or_else(|| no_such_run(&self.run))? {
                // A frame, such as the map item `each.3`, has no events. The event of its last step,
                // such as `each.3.fit`, stands for its end.
                let path: &str = match node.path.rsplit_once('.') {
                    Some((frame, _)) if has_frame_ended => frame,
                    _ => &node.path,
                };
                if self.ends_stream(path, node.status) {
                    // Events of the steps inside may still be on their way.
                    return Ok(self.reload()?);
                }
                self.track_attempts(&node);
            }
        }
        Ok(has_run_ended)
    }

    /// Whether this is the end of the followed step, or of something that encloses it.
    fn ends_stream(&self, path: &str, status: NodeStatus) -> bool {
        let followed = self.query.path.as_ref();
        self.query.stop_at_step_end
            && status.has_ended()
            && followed.is_some_and(|followed| is_inside(followed, path))
    }

    /// Opens the selected attempts of a step, or updates the records of those that are open.
    fn track_attempts(&mut self, node: &NodeRecord) {
        for AttemptProcess { path, attempt } in logs::selected_processes(&self.query, node) {
            let key = AttemptKey {
                path,
                number: attempt.number,
                grant_index: attempt.grant_index,
            };
            if self.finished.contains(&key) {
                continue;
            }
            let bytes_sent = self
                .open
                .get(&key)
                .map_or(self.query.offset, |open| open.bytes_sent);
            self.open.insert(
                key,
                OpenAttempt {
                    attempt,
                    bytes_sent,
                },
            );
        }
    }

    /// Sends new output of all open attempts.
    fn send_output(&mut self) -> Result<PollSummary, StreamEnd> {
        // A follower outlasts an outage of the store, even if the run ends meanwhile. Metrics have
        // no offset, so a repeated read would send them twice.
        let waits_for_store = self.query.follow && !self.query.include_metrics;
        let mut has_new_output = false;
        let mut is_ending = false;
        let mut finished = Vec::new();
        let mut store_error = None;
        let mut in_order: Vec<_> = self.open.iter_mut().collect();

        // The merger sorts only a window of output at a time, so give it the oldest attempts first.
        // A running attempt has no start time yet, and goes last among those granted together.
        in_order.sort_by_key(|(_, OpenAttempt { attempt, .. })| {
            (
                attempt.grant_index,
                attempt.status == AttemptStatus::Running,
                attempt.started_at,
            )
        });
        let mut merge = LogMerger::new(&self.fragments);
        for (key, open) in in_order {
            let polled = poll_attempt(&self.live, &self.query, &mut merge, &key.path, open);
            if let Err(StreamEnd::Error(error)) = &polled
                && error.code == Code::StoreUnavailable
                && (waits_for_store || open.attempt.status == AttemptStatus::Running)
            {
                store_error = Some(error.clone());
                continue;
            }
            if polled.is_err() {
                // Send the output so far ahead of the error.
                merge.flush();
            }
            match polled? {
                PollResult::NewOutput => has_new_output = true,
                PollResult::Idle => {}
                PollResult::Ending => is_ending = true,
                PollResult::Finished => finished.push(key.clone()),
            }
        }

        if !merge.flush() {
            return Err(StreamEnd::ClientGone);
        }
        let is_waiting_for_store = waits_for_store && store_error.is_some();
        // A client that does not wait gets all available output first, and then the error.
        if let Some(error) = store_error
            && !self.query.follow
            && !has_new_output
        {
            return Err(StreamEnd::Error(error));
        }
        for key in finished {
            self.open.remove(&key);
            self.finished.insert(key);
        }
        Ok(PollSummary {
            has_new_output,
            is_ending,
            is_waiting_for_store,
        })
    }
}

/// Sends an attempt's output from where the last poll stopped, live or from its record.
fn poll_attempt(
    live: &LiveRuns,
    query: &LogQuery,
    merge: &mut LogMerger<'_>,
    path: &Arc<str>,
    open: &mut OpenAttempt,
) -> Result<PollResult, StreamEnd> {
    let OpenAttempt {
        attempt,
        bytes_sent,
    } = open;
    let (AttemptStatus::Running, Some(location)) = (&attempt.status, attempt.log) else {
        let from = *bytes_sent;
        let mut send = |fragment: LogFragment| {
            // If the read fails, the next poll continues here.
            *bytes_sent += fragment.bytes.len() as u64;
            merge.push(fragment)
        };
        return if logs::send_attempt(&*live.logs, query, path, attempt, from, &mut send)? {
            Ok(PollResult::Finished)
        } else {
            Err(StreamEnd::ClientGone)
        };
    };

    let Some(output) = live.logs.live(&location, *bytes_sent)? else {
        return Ok(PollResult::Ending);
    };
    let has_new_output = output.next > *bytes_sent;
    *bytes_sent = output.next;
    for text in output.records {
        if !merge.push(logs::fragment(path, attempt, text)) {
            return Err(StreamEnd::ClientGone);
        }
    }

    Ok(if has_new_output {
        PollResult::NewOutput
    } else {
        PollResult::Idle
    })
}

#[cfg(test)]
mod tests;
