//! Streams of a run's changes for clients. Each event is resolved against the state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crossbeam_channel::{Receiver, Sender, bounded, select};
use dagmar_common::error::Error;
use dagmar_common::ids::{LogIndex, NodeNo, RunId, RunNo, SectionNo};
use dagmar_common::record::follow::{Change, Detail, StepChange};
use dagmar_common::record::{NodeStatus, RunRecord, RunStatus};
use dagmar_common::time::WallTime;
use dagmar_coordinator_core::ask::RunView;
use dagmar_coordinator_core::effect::RunEvent;
use dagmar_daemon::panics::isolate;

use crate::live_runs::{LiveRuns, story_of};
use crate::raft::handle::{Hold, Interest, Watched};
use dagmar_daemon::spawn_thread;
use dagmar_runs::missed::{attempt_end, missed};

/// Changes that wait for a slow reader; beyond that this thread blocks, and the driver drops and
/// counts events.
const CHANGES_MAX: usize = 1 << 10;
/// Events that share one read of the state.
const EVENTS_PER_READ: usize = 256;

pub fn watch(here: &LiveRuns, run: &RunId, detail: Detail) -> Result<Receiver<Change>, Error> {
    let number = here.look(run, |view| view.number())?;
    let watched = here.handle.watch(Interest::Run(number)).map_err(|it| here.stopped(it))?;
    let (changes, receiver) = bounded(CHANGES_MAX);
    let watcher = Watcher::new(here.clone(), run.clone(), number, detail, changes);
    // A run that had ended before the watcher held it may leave the state at any moment.
    let end = here.look(run, |view| end_of(&view.record()))?;
    spawn_watch(move || watcher.run_to(end, &watched))?;
    Ok(receiver)
}

/// Like [`watch`], but first replays the changes after a log index.
pub fn watch_after(
    here: &LiveRuns,
    run: &RunId,
    detail: Detail,
    after: LogIndex,
) -> Result<Receiver<Change>, Error> {
    let number = here.look(run, |view| view.number())?;
    // Subscribe before copying. A change in between is deduplicated by its index.
    let watched = here.handle.watch(Interest::Run(number)).map_err(|it| here.stopped(it))?;
    let (changes, receiver) = bounded(CHANGES_MAX);
    let mut watcher = Watcher::new(here.clone(), run.clone(), number, detail, changes);
    let (state, begun) = here.handle.copy_of_run(run).map_err(|stopped| here.stopped(stopped))?;
    watcher.told = state.last_applied();
    let run_log = story_of(state, begun, run)?;
    let end = end_of(&run_log.record);
    let again = missed(run_log.entries, detail, after, &run_log.record)?;
    let work = move || {
        if again.into_iter().all(|change| watcher.tell(Change::Step(change))) {
            watcher.run_to(end, &watched);
        }
    };
    spawn_watch(work)?;
    Ok(receiver)
}

/// A panic ends only this stream. The client would ask the next leader for the same.
fn spawn_watch(work: impl FnOnce() + Send + 'static) -> Result<(), Error> {
    spawn_thread("watch", move || isolate(work).unwrap_or_default())
}

/// Watches the only run of a process from its beginning, or from where it resumes. Call it before
/// the submission, so that no change is missed.
pub fn follow(here: &LiveRuns, detail: Detail) -> Result<Receiver<Change>, Error> {
    let watched = here.handle.watch(Interest::All).map_err(|it| here.stopped(it))?;
    let (changes, receiver) = bounded(CHANGES_MAX);
    let here = here.clone();
    let work = move || {
        let Some((run, number)) = first_run(&here, &watched) else { return };
        let Ok(at) = here.look(&run, |view| view.record().submitted) else { return };
        let watcher = Watcher::new(here, run, number, detail, changes);
        if watcher.tell(Change::Started { at }) {
            watcher.run(&watched);
        }
    };
    spawn_thread("follow", work)?;
    Ok(receiver)
}

/// Returns the first run, waiting for it if necessary; None if the driver has stopped.
fn first_run(here: &LiveRuns, watched: &Receiver<Watched>) -> Option<(RunId, RunNo)> {
    loop {
        let first = here.handle.read(|state| {
            let view = state.runs().next()?;
            Some((view.run_id().clone(), view.number()))
        });
        match first {
            Ok(Some(first)) => return Some(first),
            // No node events are lost here: there are none before the first run.
            Ok(None) => watched.recv().ok()?,
            Err(_) => return None,
        };
    }
}

struct Watcher {
    here: LiveRuns,
    run: RunId,
    number: RunNo,
    detail: Detail,
    changes: Sender<Change>,
    /// Nodes that wait before another attempt.
    backing_off: BTreeSet<Place>,
    /// The attempt that a node is leased for, if it is not the first.
    retried: BTreeMap<Place, u32>,
    /// Changes up to this log index have already been sent.
    told: LogIndex,
    /// Each change is looked up in the state, the last ones after the run's end.
    _hold: Hold,
}

type Place = (SectionNo, NodeNo, Arc<[u32]>);

/// A changed node, to be looked up.
struct Changed {
    section: SectionNo,
    node: NodeNo,
    indices: Arc<[u32]>,
    status: NodeStatus,
    attempt: u32,
    /// Attempts of earlier generations, which `attempt` does not count.
    earlier: u32,
    at: WallTime,
}

impl Watcher {
    fn new(
        here: LiveRuns,
        run: RunId,
        number: RunNo,
        detail: Detail,
        changes: Sender<Change>,
    ) -> Self {
        let _hold = here.handle.hold(number);
        let (backing_off, retried, told) = (BTreeSet::new(), BTreeMap::new(), LogIndex(0));
        Watcher { here, run, number, detail, changes, backing_off, retried, told, _hold }
    }

    /// Sends the end of a run that has ended, and otherwise watches it.
    fn run_to(self, end: Option<Change>, watched: &Receiver<Watched>) {
        match end {
            Some(end) => drop(self.tell(end)),
            None => self.run(watched),
        }
    }

    /// Runs until the run has ended, the reader has gone, or the driver has stopped.
    fn run(mut self, watched: &Receiver<Watched>) {
        let mut end = self.end();
        while end.is_none() {
            let first = select! {
                recv(watched) -> first => first.ok(),
                recv(self.here.closed) -> _ => None,
            };
            let Some(first) = first else { return };
            let rest = watched.try_iter().take(EVENTS_PER_READ);
            let Some(is_over) = self.tell_of(std::iter::once(first).chain(rest)) else { return };
            if is_over {
                end = self.end();
            }
        }
        // Everything that led to the end was sent before the end could be seen.
        let before = watched.try_iter().take(watched.len()).collect::<Vec<_>>();
        if self.tell_of(before).is_some()
            && let Some(end) = end
        {
            self.tell(end);
        }
    }

    /// Whether the run may have ended; None once the reader has gone or the driver has stopped.
    fn tell_of(&mut self, several: impl IntoIterator<Item = Watched>) -> Option<bool> {
        let (mut changed, mut is_over, mut count) = (Vec::new(), false, 0);
        for watched in several {
            match watched {
                Watched::Event(event) => is_over |= self.sort(event, &mut changed),
                Watched::Reset { missed } => count += missed,
            }
        }
        if count > 0 && !self.tell(Change::Missed { count }) {
            return None;
        }
        self.tell_changed(changed).then_some(is_over || count > 0)
    }

    /// True if the run has ended.
    fn sort(&mut self, event: RunEvent, changed: &mut Vec<Changed>) -> bool {
        match event {
            RunEvent::Node { run, section, node, indices, status, attempt, earlier, at }
                if run == self.number =>
            {
                let place = (section, node, indices.clone());
                if !self.is_again(place, status, attempt)
                    && self.is_wanted(&indices, status, attempt)
                    && !self.is_told(section, node, &indices, status)
                {
                    changed.push(Changed { section, node, indices, status, attempt, earlier, at });
                }
                false
            }
            RunEvent::RunEnded { run, .. } => run == self.number,
            _ => false,
        }
    }

    /// Whether a lost attempt is restarting. The preceding failure was reported when it first
    /// started.
    fn is_again(&mut self, place: Place, status: NodeStatus, attempt: u32) -> bool {
        if attempt <= 1 {
            return false;
        }
        if status == NodeStatus::Leased {
            self.retried.insert(place, attempt);
            return false;
        }
        let is_again = self.retried.remove(&place) == Some(attempt) && !status.has_ended();
        if is_again && status == NodeStatus::Waiting {
            self.backing_off.insert(place);
        }
        is_again
    }

    /// Whether this failure was reported already, when the backoff began.
    fn is_told(
        &mut self,
        section: SectionNo,
        node: NodeNo,
        indices: &Arc<[u32]>,
        status: NodeStatus,
    ) -> bool {
        let place = (section, node, indices.clone());
        match status {
            NodeStatus::Waiting => !self.backing_off.insert(place),
            _ => self.backing_off.remove(&place) && status == NodeStatus::Ready,
        }
    }

    fn is_wanted(&self, indices: &[u32], status: NodeStatus, attempt: u32) -> bool {
        let is_retry = attempt > 1 && matches!(status, NodeStatus::Ready | NodeStatus::Waiting);
        let is_approval = attempt <= 1 && status == NodeStatus::Waiting;
        match self.detail {
            Detail::Everything => true,
            Detail::Steps if is_approval => true,
            Detail::Steps if indices.is_empty() => status.has_ended() || is_retry,
            Detail::Steps => is_retry || (status.has_ended() && status != NodeStatus::Succeeded),
        }
    }

    fn tell_changed(&self, changed: Vec<Changed>) -> bool {
        if changed.is_empty() {
            return true;
        }
        let changes = self.here.look(&self.run, move |view| {
            changed.iter().filter_map(|one| change(view, one)).collect::<Vec<_>>()
        });
        let Ok(changes) = changes else { return false };
        let is_new = |change: &StepChange| change.index == LogIndex(0) || change.index > self.told;
        changes.into_iter().filter(is_new).all(|change| self.tell(Change::Step(change)))
    }

    /// The end of the run, once it has ended.
    fn end(&self) -> Option<Change> {
        self.here.look(&self.run, |view| end_of(&view.record())).ok()?
    }

    /// False once the reader has gone.
    fn tell(&self, change: Change) -> bool {
        self.changes.send(change).is_ok()
    }
}

fn end_of(record: &RunRecord) -> Option<Change> {
    if record.status == RunStatus::Running {
        return None;
    }
    let (status, reason) = (record.status, record.reason.as_str().into());
    Some(Change::Ended { at: record.ended?, status, reason })
}

fn change(view: &RunView<'_>, changed: &Changed) -> Option<StepChange> {
    let Changed { section, node, indices, status, attempt, earlier, at } = changed;
    let record = view.step(*section, *node, indices)?;
    let is_retry = *attempt > 1 && matches!(status, NodeStatus::Ready | NodeStatus::Waiting);
    let number = earlier + if is_retry { attempt - 1 } else { *attempt };
    let tells_end = is_retry || (status.has_ended() && *status != NodeStatus::Skipped);
    let ended = if tells_end { attempt_end(&record, number) } else { None };
    let at = match &ended {
        Some((at, _)) if *at > WallTime(0) => *at,
        // The step had no process, or its end was not seen.
        _ => *at,
    };
    let index = match status {
        NodeStatus::Leased => record.attempts.last().map(|last| last.granted),
        _ if is_retry => record.attempt(number).map(|failed| failed.recorded),
        _ => record.ended.filter(|_| status.has_ended()),
    };
    let has_failed = is_retry || *status == NodeStatus::Failed;
    let item = has_failed.then(|| view.item(*section, indices)).flatten();
    Some(StepChange {
        index: index.unwrap_or_default(),
        at,
        path: record.path.clone(),
        status: *status,
        attempt: if record.attempts.is_empty() { 0 } else { earlier + attempt },
        ended: ended.map(|(_, end)| end),
        reason: record.reason,
        item: item.unwrap_or_default().into(),
    })
}

#[cfg(test)]
mod tests;
