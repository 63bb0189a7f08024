//! The handle to the driver for the rest of the process: propose, read, watch, stop.

use std::any::Any;
use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use crossbeam_channel::{Receiver, Sender, bounded, unbounded};
use dagmar_common::ids::{RunId, RunNo};
use dagmar_coordinator_core::State;
use dagmar_coordinator_core::ask::RunningTrials;
use dagmar_coordinator_core::command::Command;
use dagmar_coordinator_core::effect::{Reply, RunEvent};
use dagmar_coordinator_core::stored::Frozen;
use dagmar_daemon::panics::{self, Panicked};
use dagmar_replica::SnapshotMeta;
use thiserror::Error;

use crate::quarantine::Quarantine;
use crate::raft::peers::PeerInput;
use crate::raft::store::SnapshotStore;

/// A durable snapshot, and the store that wrote it.
pub struct Snapshotted {
    pub meta: SnapshotMeta,
    pub bytes: u64,
    pub store: Box<dyn SnapshotStore>,
}

/// An input of the driver.
pub enum DriverInput {
    Propose(Vec<Proposal>),
    Read(Look),
    Freeze(Box<dyn FnOnce(Frozen) + Send>),
    CopyRun(RunId, Box<dyn FnOnce(State) + Send>),
    /// The last field dangles once the [`Subscription`] is dropped.
    Watch(Interest, Sender<Watched>, Weak<()>),
    /// The write with this token is durable.
    Persisted(dagmar_replica::Token),
    /// A snapshot is durable, so the log before it can be truncated.
    Snapshotted(Snapshotted),
    /// The disk failed; the replica stops at once and reports the reason.
    Broken(String),
    /// Something from or about another member.
    Peer(PeerInput),
    /// Compact the log as soon as a snapshot covers its old entries.
    CleanLog,
    /// A link has received something; the driver fetches it.
    Wake,
    Stop,
}

/// A command and the channel for its answer.
pub struct Proposal {
    pub command: Command,
    pub answer: Answer,
}

/// The channel for an answer; None if no client waits.
pub type Answer = Option<Sender<Reply>>;

/// A read of the state, run on the driver's thread.
pub type Look = Box<dyn FnOnce(&State, &dyn Fn() -> RunningTrials) + Send>;

/// The events that a watcher asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Interest {
    /// All events of one run; the stream ends with the run.
    Run(RunNo),
    /// The starts and ends of all runs.
    Ends,
    /// All events of all runs.
    All,
}

/// An item on a watch stream.
#[derive(Clone, Debug)]
pub enum Watched {
    Event(RunEvent),
    /// Events were dropped because the watcher fell behind. Read the state again, then continue.
    Reset {
        missed: u64,
    },
}

/// The receiving end of a watcher's events.
pub struct Subscription {
    events: Receiver<Watched>,
    /// Lets the driver free the backlog of a dropped watcher, even if its run has no next event.
    _alive: Arc<()>,
}

impl Deref for Subscription {
    type Target = Receiver<Watched>;

    fn deref(&self) -> &Receiver<Watched> {
        &self.events
    }
}

/// Events that wait for one watcher; beyond that they are dropped, and the watcher is reset.
pub const WATCHER_BACKLOG_MAX: usize = 16 << 10;

/// The driver has stopped; the request may or may not have taken effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("the coordinator in this process has stopped")]
pub struct Stopped;

/// A cloneable handle to the driver, for any thread.
#[derive(Clone)]
pub struct Handle {
    inputs: Sender<DriverInput>,
    holds: Holds,
    quarantine: Quarantine,
}

/// The number of holds on each run.
type Holds = Arc<Mutex<BTreeMap<RunNo, usize>>>;

/// A client's hold on a run, which keeps the run in the state after its end.
pub struct Hold {
    run: RunNo,
    holds: Holds,
}

impl Drop for Hold {
    fn drop(&mut self) {
        let mut holds = self.holds.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(count) = holds.get_mut(&self.run) {
            *count -= 1;
            if *count == 0 {
                holds.remove(&self.run);
            }
        }
    }
}

impl Handle {
    pub fn new() -> (Handle, Receiver<DriverInput>) {
        Self::with_quarantine(Quarantine::default())
    }

    pub fn with_quarantine(quarantine: Quarantine) -> (Handle, Receiver<DriverInput>) {
        // Unbounded, yet small: each client waits for its answer, and the disk and the links have
        // at most one message each in flight.
        let (inputs, outputs) = unbounded();
        (Handle { inputs, holds: Holds::default(), quarantine }, outputs)
    }

    /// The runs that background threads must skip.
    pub fn quarantine(&self) -> &Quarantine {
        &self.quarantine
    }

    /// Proposes a command and waits until it is durable and applied.
    pub fn propose(&self, command: Command) -> Result<Reply, Stopped> {
        let (answer, reply) = bounded(1);
        self.send(DriverInput::Propose(vec![Proposal { command, answer: Some(answer) }]))?;
        reply.recv().map_err(|_| Stopped)
    }

    /// Proposes many commands at once, in order, so that they share entries of the log.
    pub fn propose_all(&self, commands: Vec<Command>) -> Result<Vec<Reply>, Stopped> {
        let mut replies = Vec::with_capacity(commands.len());
        let proposals = commands.into_iter().map(|command| {
            let (answer, reply) = bounded(1);
            replies.push(reply);
            Proposal { command, answer: Some(answer) }
        });
        self.send(DriverInput::Propose(proposals.collect()))?;
        replies.into_iter().map(|reply| reply.recv().map_err(|_| Stopped)).collect()
    }

    /// Runs a linearizable read on the driver's thread; keep it short. If the caller is isolated,
    /// so is the read, and its panic continues in the caller.
    pub fn read<T, F>(&self, look: F) -> Result<T, Stopped>
    where
        T: Send + 'static,
        F: FnOnce(&State) -> T + Send + 'static,
    {
        self.look(move |state, _| look(state))
    }

    /// Like [`read`](Self::read), with the leased attempts that have started.
    pub fn read_with_running_trials<T, F>(&self, look: F) -> Result<T, Stopped>
    where
        T: Send + 'static,
        F: FnOnce(&State, &RunningTrials) -> T + Send + 'static,
    {
        self.look(move |state, begun| look(state, &begun()))
    }

    fn look<T, F>(&self, look: F) -> Result<T, Stopped>
    where
        T: Send + 'static,
        F: FnOnce(&State, &dyn Fn() -> RunningTrials) -> T + Send + 'static,
    {
        // One channel type for all reads: fifty instantiations would add 0.7 MB to the binary.
        let (answer, reply) = bounded::<Result<Box<dyn Any + Send>, Panicked>>(1);
        let is_isolated = panics::is_isolated();
        let look = move |state: &State, begun: &dyn Fn() -> RunningTrials| {
            let look = || -> Box<dyn Any + Send> { Box::new(look(state, begun)) };
            // A read changes nothing, so the driver can continue after its panic.
            let found = if is_isolated { panics::isolate(look) } else { Ok(look()) };
            // The client may have gone away meanwhile.
            let _ = answer.send(found);
        };
        self.send(DriverInput::Read(Box::new(look)))?;
        let found = reply.recv().map_err(|_| Stopped)?;
        let found = found.unwrap_or_else(|panicked| panicked.resume());
        found.downcast().map(|found| *found).map_err(|_| Stopped)
    }

    /// Copies one run (copy-on-write) for slow reads, along with the attempts that have started.
    pub fn copy_of_run(&self, run: &RunId) -> Result<(State, RunningTrials), Stopped> {
        // A read goes first, so that the copy holds everything acknowledged before.
        let begun = self.read_with_running_trials(|_, begun| begun.clone())?;
        let (answer, copy) = bounded(1);
        // The client may have gone away meanwhile.
        let take = move |copy: State| drop(answer.send(Box::new(copy)));
        self.send(DriverInput::CopyRun(run.clone(), Box::new(take)))?;
        Ok((*copy.recv().map_err(|_| Stopped)?, begun))
    }

    /// Freezes the whole state, with everything acknowledged before, to be written elsewhere.
    pub fn freeze(&self) -> Result<Frozen, Stopped> {
        self.read(|_| ())?;
        let (answer, frozen) = bounded(1);
        // The client may have gone away meanwhile.
        let take = move |frozen: Frozen| drop(answer.send(frozen));
        self.send(DriverInput::Freeze(Box::new(take)))?;
        frozen.recv().map_err(|_| Stopped)
    }

    /// Subscribes to events from now on.
    pub fn watch(&self, interest: Interest) -> Result<Subscription, Stopped> {
        let (events, watched) = bounded(WATCHER_BACKLOG_MAX);
        let alive = Arc::new(());
        self.send(DriverInput::Watch(interest, events, Arc::downgrade(&alive)))?;
        Ok(Subscription { events: watched, _alive: alive })
    }

    /// Keeps a run in the state until the hold is dropped, so that its last changes can be read
    /// although it has ended and is archived.
    pub fn hold(&self, run: RunNo) -> Hold {
        let mut holds = self.holds.lock().unwrap_or_else(PoisonError::into_inner);
        *holds.entry(run).or_default() += 1;
        Hold { run, holds: self.holds.clone() }
    }

    pub fn is_held(&self, run: RunNo) -> bool {
        self.holds.lock().unwrap_or_else(PoisonError::into_inner).contains_key(&run)
    }

    /// Compacts the log, dropping all entries that the state no longer needs.
    pub fn clean_log(&self) -> Result<(), Stopped> {
        self.send(DriverInput::CleanLog)
    }

    pub fn wake(&self) -> Result<(), Stopped> {
        self.send(DriverInput::Wake)
    }

    pub fn stop(&self) {
        // A driver that has stopped already is fine.
        let _ = self.send(DriverInput::Stop);
    }

    pub(crate) fn send(&self, input: DriverInput) -> Result<(), Stopped> {
        self.inputs.send(input).map_err(|_| Stopped)
    }
}
