//! The output of a live run: either what exists now, or followed until the run or a step ends.
//!
//! The state is copied once, to find the existing attempts. After that, only the steps named by the
//! run's events are looked up.

mod merge;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, after, bounded, never, select};
use dagmar_common::error::Error;
use dagmar_common::ids::{LogIndex, RunId, RunNo};
use dagmar_common::record::follow::{LogFragment, LogQuery};
use dagmar_common::record::{
    AttemptRecord, AttemptStatus, NodeRecord, NodeStatus, RunLogEntry, RunStatus, spread,
};
use dagmar_coordinator_core::effect::RunEvent;

use crate::live_runs::{LiveRuns, no_such_run};
use crate::raft::handle::{Hold, Interest, Watched};
use dagmar_api::is_inside;
use dagmar_daemon::panics::isolated;
use dagmar_daemon::spawn_thread;
use dagmar_runs::logs::{self, PIECES_MAX};
use merge::Merge;

/// The poll interval for the output of running attempts. Polling reads the worker's segments, never
/// the state.
const LOOK_AGAIN_AFTER: Duration = Duration::from_millis(50);

pub fn logs(
    here: &LiveRuns,
    run: &RunId,
    question: LogQuery,
) -> Result<Receiver<Result<LogFragment, Error>>, Error> {
    let number = here.look(run, |view| view.number())?;
    let hold = here.handle.hold(number);
    // Subscribe before the first read, so that a change in between is seen twice, not missed.
    let events = here.handle.watch(Interest::Run(number)).map_err(|it| here.stopped(it))?;
    let (pieces, receiver) = bounded(PIECES_MAX);
    let mut follower = Follower {
        here: here.clone(),
        run: run.clone(),
        number,
        question,
        pieces: pieces.clone(),
        open: BTreeMap::new(),
        finished: BTreeSet::new(),
        has_step_ended: false,
        _hold: hold,
    };
    // Read before responding: the run may have been archived just before the hold was taken.
    let has_ended = follower.list()?;
    let tell = move || {
        let followed = isolated(|| match follower.run(&events, has_ended) {
            Ok(()) | Err(Ended::ClientGone) => Ok(()),
            Err(Ended::Error(error)) => Err(error),
        });
        if let Err(error) = followed {
            // The reader may have gone away.
            let _ = pieces.send(Err(error));
        }
    };
    spawn_thread("logs", tell)?;
    Ok(receiver)
}

struct Follower {
    here: LiveRuns,
    run: RunId,
    number: RunNo,
    question: LogQuery,
    pieces: Sender<Result<LogFragment, Error>>,
    /// Attempts whose output is not sent completely.
    open: BTreeMap<Name, Open>,
    finished: BTreeSet<Name>,
    /// Whether the followed step had ended in the last copy of the state.
    has_step_ended: bool,
    _hold: Hold,
}

/// A step's path, an attempt number, and the log entry that granted it. The number is not enough: a
/// lost attempt and its replacement share it. Attempts of earlier generations, whose entries are in
/// another log, sort first.
type Name = (Arc<str>, u32, LogIndex);

struct Open {
    attempt: AttemptRecord,
    bytes_sent: u64,
}

enum Ended {
    /// The client closed the stream.
    ClientGone,
    Error(Error),
}

impl From<Error> for Ended {
    fn from(error: Error) -> Self {
        Ended::Error(error)
    }
}

/// The result of polling an attempt.
#[derive(PartialEq, Eq)]
enum Look {
    /// There was new output.
    News,
    /// There was no new output.
    Nothing,
    /// The attempt has ended, and the location of its output is about to be recorded.
    Ending,
    /// All output is sent.
    Finished,
}

impl Follower {
    fn run(mut self, events: &Receiver<Watched>, mut has_ended: bool) -> Result<(), Ended> {
        loop {
            let (has_news, is_ending) = self.send_output()?;
            let is_over = has_ended
                || (self.has_step_ended && self.open.is_empty())
                || (!self.question.follow && !is_ending);
            if is_over && !has_news {
                return Ok(());
            }
            let first = if has_news {
                events.try_recv().map_err(|_| RecvTimeoutError::Timeout)
            } else {
                let pause = if self.open.is_empty() { never() } else { after(LOOK_AGAIN_AFTER) };
                select! {
                    recv(events) -> event => event.map_err(RecvTimeoutError::from),
                    recv(pause) -> _ => Err(RecvTimeoutError::Timeout),
                    recv(self.here.closed) -> _ => return Err(Ended::ClientGone),
                }
            };
            match first {
                Ok(first) => {
                    let rest = events.try_iter().take(events.len());
                    has_ended |= self.learn(std::iter::once(first).chain(rest))?;
                }
                Err(RecvTimeoutError::Timeout) => {}
                // The stream ends with the run, or with the driver, which then refuses to answer.
                Err(RecvTimeoutError::Disconnected) => has_ended = self.list()?,
            }
        }
    }

    /// Reads all attempts from a copy of the state; true if the run has ended.
    fn list(&mut self) -> Result<bool, Error> {
        let copied = self.here.handle.copy_of_run(&self.run);
        let (state, _) = copied.map_err(|stopped| self.here.stopped(stopped))?;
        // The copy does not know which attempts have started, so those waiting for CPUs on their
        // worker count as running: they may start at any moment, without an event.
        let view = state.run(self.number).ok_or_else(|| no_such_run(&self.run))?;
        for entry in view.node_records() {
            spread::<Error>(entry, &mut |entry| {
                self.has_step_ended |= match entry {
                    RunLogEntry::Node(node) => {
                        self.add(&node);
                        self.ends_answer(&node.path, node.status)
                    }
                    RunLogEntry::Frame(frame) => self.ends_answer(&frame.path, frame.status),
                    RunLogEntry::Alike(_) => false,
                };
                Ok(())
            })?;
        }
        Ok(view.status() != RunStatus::Running)
    }

    /// Looks up the steps that changed; true if the run has ended.
    fn learn(&mut self, several: impl Iterator<Item = Watched>) -> Result<bool, Ended> {
        let (mut places, mut has_ended, mut has_missed) = (BTreeSet::new(), false, false);
        for watched in several {
            match watched {
                Watched::Event(RunEvent::Node { section, node, indices, .. }) => {
                    places.insert((section, node, indices));
                }
                Watched::Event(RunEvent::RunEnded { .. }) => has_ended = true,
                Watched::Event(RunEvent::RunStarted { .. }) => {}
                Watched::Reset { .. } => has_missed = true,
            }
        }
        if has_missed {
            return Ok(self.list()?);
        }
        if !places.is_empty() {
            let number = self.number;
            let changed = self.here.handle.read(move |state| {
                let view = state.run(number)?;
                let steps = places.iter();
                let steps = steps.filter_map(|(section, node, at)| {
                    Some((view.step(*section, *node, at)?, view.has_frame_ended(*section, at)))
                });
                Some(steps.collect::<Vec<_>>())
            });
            let changed = changed.map_err(|stopped| self.here.stopped(stopped))?;
            for (node, has_frame_ended) in changed.ok_or_else(|| no_such_run(&self.run))? {
                // Frames have no events: the end of a frame shows in that of its last step.
                let frame = node.path.rsplit_once('.').filter(|_| has_frame_ended);
                if self.ends_answer(frame.map_or(&*node.path, |(frame, _)| frame), node.status) {
                    // Events of the steps inside may still be on their way.
                    return Ok(self.list()?);
                }
                self.add(&node);
            }
        }
        Ok(has_ended)
    }

    /// Whether this is the end of the followed step, or of something that encloses it.
    fn ends_answer(&self, path: &str, status: NodeStatus) -> bool {
        let asked = self.question.path.as_ref().filter(|_| self.question.ends_with_step);
        status.has_ended() && asked.is_some_and(|asked| is_inside(asked, path))
    }

    fn add(&mut self, node: &NodeRecord) {
        for attempt in logs::selected_attempts(&self.question, node) {
            let name = (node.path.clone(), attempt.number, attempt.granted);
            if self.finished.contains(&name) {
                continue;
            }
            let bytes_sent =
                self.open.get(&name).map_or(self.question.from, |open| open.bytes_sent);
            // Logs need no parameters.
            let attempt = AttemptRecord { parameters: Vec::new(), ..attempt.clone() };
            self.open.insert(name, Open { attempt, bytes_sent });
        }
    }

    /// Sends new output of all open attempts. Returns whether there was any, and whether the end
    /// of an attempt is about to be recorded.
    fn send_output(&mut self) -> Result<(bool, bool), Ended> {
        let (mut has_news, mut is_ending) = (false, false);
        let mut finished = Vec::new();
        let mut in_order: Vec<_> = self.open.iter_mut().collect();
        // Oldest first, since only a part of long output is merged at a time. The start of a
        // running attempt is not known yet.
        in_order.sort_by_key(|(_, Open { attempt, .. })| {
            (attempt.granted, attempt.status == AttemptStatus::Running, attempt.began)
        });
        let mut merge = Merge::new(&self.pieces);
        for (name, open) in in_order {
            let found = look(&self.here, &mut merge, &name.0, open);
            match found.inspect_err(|_| _ = merge.flush())? {
                Look::News => has_news = true,
                Look::Nothing => {}
                Look::Ending => is_ending = true,
                Look::Finished => finished.push(name.clone()),
            }
        }
        if !merge.flush() {
            return Err(Ended::ClientGone);
        }
        for name in finished {
            self.open.remove(&name);
            self.finished.insert(name);
        }
        Ok((has_news, is_ending))
    }
}

/// Sends an attempt's output from where the last poll stopped, live or from its record.
fn look(
    here: &LiveRuns,
    merge: &mut Merge<'_>,
    path: &Arc<str>,
    open: &mut Open,
) -> Result<Look, Ended> {
    let Open { attempt, bytes_sent } = open;
    let runs = attempt.status == AttemptStatus::Running;
    let Some(place) = attempt.log.filter(|_| runs) else {
        let mut send = |piece| merge.push(piece);
        return match logs::send_attempt(&*here.logs, path, attempt, *bytes_sent, &mut send)? {
            true => Ok(Look::Finished),
            false => Err(Ended::ClientGone),
        };
    };
    let Some(live) = here.logs.live(place.fence, *bytes_sent)? else { return Ok(Look::Ending) };
    let has_news = live.next > *bytes_sent;
    *bytes_sent = live.next;
    for text in live.pieces {
        if !merge.push(logs::piece(path, attempt, text)) {
            return Err(Ended::ClientGone);
        }
    }
    Ok(if has_news { Look::News } else { Look::Nothing })
}

#[cfg(test)]
mod tests;
