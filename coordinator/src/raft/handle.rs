//! The handle to the driver for the rest of the process: propose, read, watch, stop.
//!
//! The driver's thread owns the replicated state, so nobody else can lock or borrow it. A change is
//! a command that is sent to that thread, and a read is a closure that runs on it. Most methods
//! block until the answer arrives.

use std::any::Any;
use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, bounded, unbounded};
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::{RunId, RunNo};
use dagmar_common::namespace::Namespace;
use dagmar_coordinator_core::State;
use dagmar_coordinator_core::command::Command;
use dagmar_coordinator_core::effect::{Reply, RunEvent};
use dagmar_coordinator_core::query::{NamespaceView, QueueClock, RunningTrials};
use dagmar_coordinator_core::stored::FrozenState;
use dagmar_daemon::panics::{self, Panicked};
use dagmar_member::Tenure;
use dagmar_replica::SnapshotMeta;

use crate::quarantine::Quarantine;
use crate::raft::access_view::PublishedAccess;
use crate::raft::audit_scope::AuditScope;
use crate::raft::peers::PeerInput;
use crate::raft::store::SnapshotStore;
use crate::refusals::check_reply;

/// The attempt limit for a command that a change of leader dropped, and for a submission whose
/// staged parts another client consumed.
pub(crate) const PROPOSAL_ATTEMPTS_MAX: u32 = 10;

/// How long a call waits for a leader. An election takes one or two seconds.
pub(crate) const LEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// The poll interval for a submission whose graph is still being verified.
const VERIFICATION_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A durable snapshot, and the store that wrote it.
pub struct SavedSnapshot {
    pub meta: SnapshotMeta,
    pub bytes: u64,
    pub store: Box<dyn SnapshotStore>,
}

/// An input of the driver.
pub enum DriverInput {
    Propose(Vec<Proposal>),
    Read(StateRead, Consistency),
    Inspect(Inspection),
    Tenure(Box<dyn FnOnce(Option<Tenure>) + Send>),
    Freeze(Box<dyn FnOnce(FrozenState) + Send>),
    CopyRuns(Namespace, Vec<RunId>, Box<dyn FnOnce(State) + Send>),
    /// Adds a watcher. The `Weak` tells the driver whether its [`Subscription`] still exists.
    Watch(WatchFilter, Sender<WatchItem>, Weak<()>),
    /// The write with this token is durable.
    Persisted(dagmar_replica::WriteToken),
    /// A snapshot is durable, so the log before it can be truncated.
    SnapshotSaved(SavedSnapshot),
    /// The disk failed; the replica stops at once and reports the reason.
    DiskFailed(String),
    /// Something from or about another member.
    Peer(PeerInput),
    /// Compact the log as soon as a snapshot covers its old entries.
    CompactLog,
    /// The transport to the workers has received something; the driver fetches it.
    Wake,
    Stop,
}

/// A command and the channel for its reply.
pub struct Proposal {
    pub command: Command,
    pub reply_to: ReplySender,
}

/// The channel for a reply; None if no client waits.
pub type ReplySender = Option<Sender<Reply>>;

/// A read of the state, run on the driver's thread. The second argument lists the running trials;
/// it is a function so that only the reads that need the list pay for it.
pub type StateRead = Box<dyn FnOnce(&State, &dyn Fn() -> RunningTrials) + Send>;

/// Which changes a read sees.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consistency {
    /// All that were acknowledged before it. This costs a round trip to a majority.
    Linearizable,
    /// All that this member has applied, and so all that its earlier replies and events have shown.
    Monotonic,
}

/// A look at this member's state for metrics. Unlike a read, it does not ask the leader.
pub type Inspection = Box<dyn FnOnce(&State, &QueueClock) + Send>;

/// The events that a watcher subscribes to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchFilter {
    /// All events of one run; the stream ends with the run.
    Run(RunNo),
    /// The starts and ends of all runs.
    Lifecycle,
    /// All events of all runs.
    All,
}

/// An item on a watch stream.
#[derive(Clone, Debug)]
pub enum WatchItem {
    Event(RunEvent),
    /// Events were dropped because the watcher fell behind. Read the state again, then continue.
    Reset {
        missed: u64,
    },
}

/// The receiving end of a watcher's events.
pub struct Subscription {
    events: Receiver<WatchItem>,
    /// Lets the driver free the backlog of a dropped watcher, even if its run has no next event.
    _alive: Arc<()>,
}

impl Deref for Subscription {
    type Target = Receiver<WatchItem>;

    fn deref(&self) -> &Receiver<WatchItem> {
        &self.events
    }
}

/// Events that wait for one watcher; beyond that they are dropped, and the watcher is reset.
pub const WATCHER_BACKLOG_MAX: usize = 16 << 10;

/// The driver has stopped; the request may or may not have taken effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the coordinator in this process has stopped")]
pub struct DriverStopped;

impl From<DriverStopped> for Error {
    fn from(stopped: DriverStopped) -> Error {
        Error::new(Code::Interrupted, stopped.to_string())
    }
}

/// The error for work that only the leader may do. A repeated call reaches the new leader.
pub(crate) fn leader_changed_error() -> Error {
    Error::new(Code::Unreachable, "the cluster's leader has changed").with_help("try again")
}

/// A cloneable handle to the driver, for any thread.
#[derive(Clone)]
pub struct DriverHandle {
    inputs: Sender<DriverInput>,
    access: PublishedAccess,
    holds: Holds,
    quarantine: Quarantine,
    consistency: Consistency,
}

/// The number of holds on each run.
type Holds = Arc<Mutex<BTreeMap<RunNo, usize>>>;

/// A client's hold on a run, which keeps the run in the state after its end.
pub struct HoldGuard {
    run: RunNo,
    holds: Holds,
}

impl Drop for HoldGuard {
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

impl DriverHandle {
    pub fn new() -> (DriverHandle, Receiver<DriverInput>) {
        Self::with_quarantine(Quarantine::default())
    }

    pub fn with_quarantine(quarantine: Quarantine) -> (DriverHandle, Receiver<DriverInput>) {
        // Unbounded, yet small: each client waits for its reply, and the disk and the worker
        // transport have at most one message each in flight.
        let (inputs, receiver) = unbounded();
        let handle = DriverHandle {
            inputs,
            access: PublishedAccess::default(),
            holds: Holds::default(),
            quarantine,
            consistency: Consistency::Linearizable,
        };
        (handle, receiver)
    }

    /// A handle whose reads skip the round trip to a majority. Use it where stale data is harmless,
    /// or after a linearizable read or a proposal of the same request.
    pub fn monotonic(&self) -> DriverHandle {
        DriverHandle {
            consistency: Consistency::Monotonic,
            ..self.clone()
        }
    }

    pub fn access(&self) -> &PublishedAccess {
        &self.access
    }

    pub fn within(&self, namespace: &Namespace) -> NamespaceHandle {
        NamespaceHandle {
            driver: self.clone(),
            namespace: namespace.clone(),
        }
    }

    /// The runs that background threads must skip.
    pub fn quarantine(&self) -> &Quarantine {
        &self.quarantine
    }

    /// Proposes a command and waits until it is durable and applied.
    pub fn propose(&self, command: Command) -> Result<Reply, DriverStopped> {
        self.propose_all(vec![command])?.pop().ok_or(DriverStopped)
    }

    /// Like [`propose`](Self::propose), but repeats a command that a change of leader dropped. The
    /// reply is [`Reply::Dropped`] only if every attempt was.
    pub(crate) fn propose_with_retries(&self, command: &Command) -> Result<Reply, DriverStopped> {
        let mut attempts = 0;
        while attempts < PROPOSAL_ATTEMPTS_MAX {
            match self.propose(command.clone())? {
                Reply::Dropped => attempts += 1,
                // The graph is still being verified; verification finishes by itself, so poll.
                Reply::RetryLater => std::thread::sleep(VERIFICATION_POLL_INTERVAL),
                reply => return Ok(reply),
            }
        }
        Ok(Reply::Dropped)
    }

    /// Like [`propose_with_retries`](Self::propose_with_retries), but fails unless the command was
    /// applied.
    pub(crate) fn propose_durably(&self, command: &Command) -> Result<(), Error> {
        check_reply(self.propose_with_retries(command)?)
    }

    /// Proposes many commands at once, in order, so that they share entries of the log.
    ///
    /// Within an [`AuditScope`], the call's audit record is committed along with its first change.
    pub fn propose_all(&self, commands: Vec<Command>) -> Result<Vec<Reply>, DriverStopped> {
        let Some(scope) = AuditScope::current() else {
            return self.commit(commands);
        };
        let mut commands = scope.authorize(commands);

        // Staging only uploads chunks for a later command, which is the one to audit.
        let is_change = !matches!(commands.first(), None | Some(Command::Stage { .. }));
        let record = if is_change {
            scope.record_command()
        } else {
            None
        };
        let Some(record) = record else {
            return self.commit(commands);
        };

        // The record must directly follow the change that it describes. The caller does not know of
        // it, so its reply is removed again.
        commands.insert(1, record);
        let mut replies = self.commit(commands)?;
        if replies.remove(1) == Reply::Done {
            scope.mark_committed();
        }
        Ok(replies)
    }

    fn commit(&self, commands: Vec<Command>) -> Result<Vec<Reply>, DriverStopped> {
        let mut replies = Vec::with_capacity(commands.len());
        let mut proposals = Vec::with_capacity(commands.len());
        for command in commands {
            let (reply_to, reply) = bounded(1);
            replies.push(reply);
            proposals.push(Proposal {
                command,
                reply_to: Some(reply_to),
            });
        }
        self.send(DriverInput::Propose(proposals))?;
        replies
            .into_iter()
            .map(|reply| reply.recv().map_err(|_| DriverStopped))
            .collect()
    }

    /// Runs a read on the driver's thread; keep it short. If the caller runs under
    /// [`panics::isolate`], a panic of the read is resumed in the caller, and the driver survives.
    pub fn read<T, F>(&self, read: F) -> Result<T, DriverStopped>
    where
        T: Send + 'static,
        F: FnOnce(&State) -> T + Send + 'static,
    {
        self.run_read(move |state, _| read(state))
    }

    /// Like [`read`](Self::read), without blocking a thread.
    pub async fn read_async<T: Send + 'static>(
        &self,
        read: impl FnOnce(&State) -> T + Send + 'static,
    ) -> Result<T, DriverStopped> {
        let (sender, reply) = tokio::sync::oneshot::channel();
        let read: StateRead = Box::new(move |state, _| drop(sender.send(read(state))));
        self.send(DriverInput::Read(read, self.consistency))?;
        reply.await.map_err(|_| DriverStopped)
    }

    /// None unless this coordinator believes that it leads.
    pub(crate) async fn tenure(&self) -> Result<Option<Tenure>, DriverStopped> {
        let (sender, reply) = tokio::sync::oneshot::channel();
        self.send(DriverInput::Tenure(Box::new(move |tenure| {
            // The client may have gone away meanwhile.
            let _ = sender.send(tenure);
        })))?;
        reply.await.map_err(|_| DriverStopped)
    }

    /// Like [`read_async`](Self::read_async), but fails unless a majority confirms during the call
    /// that this coordinator leads.
    pub(crate) async fn read_as_leader<T: Send + 'static>(
        &self,
        read: impl FnOnce(&State, Tenure) -> T + Send + 'static,
    ) -> Result<(Tenure, T), Error> {
        let driver = DriverHandle {
            consistency: Consistency::Linearizable,
            ..self.clone()
        };
        let confirm = async {
            // A coordinator that has just started may be about to win its election.
            if driver.tenure().await?.is_none() {
                driver.read_async(|_| ()).await?;
            }
            let tenure = driver.tenure().await?.ok_or_else(leader_changed_error)?;
            let value = driver.read_async(move |state| read(state, tenure)).await?;
            // A follower can read too, by asking its leader.
            if driver.tenure().await? != Some(tenure) {
                return Err(leader_changed_error());
            }
            Ok((tenure, value))
        };
        let confirmed = tokio::time::timeout(LEADER_TIMEOUT, confirm).await;
        confirmed.map_err(|_| leader_changed_error())?
    }

    /// Like [`read`](Self::read), with the leased attempts that have started.
    pub fn read_with_running_trials<T, F>(&self, read: F) -> Result<T, DriverStopped>
    where
        T: Send + 'static,
        F: FnOnce(&State, &RunningTrials) -> T + Send + 'static,
    {
        self.run_read(move |state, running_trials| read(state, &running_trials()))
    }

    fn run_read<T, F>(&self, read: F) -> Result<T, DriverStopped>
    where
        T: Send + 'static,
        F: FnOnce(&State, &dyn Fn() -> RunningTrials) -> T + Send + 'static,
    {
        // One channel type for all reads: fifty instantiations would add 0.7 MB to the binary.
        let (sender, reply) = bounded::<Result<Box<dyn Any + Send>, Panicked>>(1);
        let is_isolated = panics::is_isolated();
        let read_and_reply = move |state: &State, running_trials: &dyn Fn() -> RunningTrials| {
            let read_boxed = || -> Box<dyn Any + Send> { Box::new(read(state, running_trials)) };
            // A read changes nothing, so the driver can continue after its panic.
            let result = if is_isolated {
                panics::isolate(read_boxed)
            } else {
                Ok(read_boxed())
            };
            // The client may have gone away meanwhile.
            let _ = sender.send(result);
        };

        self.send(DriverInput::Read(
            Box::new(read_and_reply),
            self.consistency,
        ))?;
        let result = reply
            .recv()
            .map_err(|_| DriverStopped)?
            .unwrap_or_else(|panicked| panicked.resume());
        // The downcast cannot fail, since `read_boxed` has boxed a `T`.
        result
            .downcast()
            .map(|result| *result)
            .map_err(|_| DriverStopped)
    }

    /// Copies runs (copy-on-write) for slow reads, along with the attempts that have started.
    pub fn copy_of_runs(
        &self,
        namespace: &Namespace,
        runs: Vec<RunId>,
    ) -> Result<(State, RunningTrials), DriverStopped> {
        // A read goes first, so that the copy holds everything acknowledged before.
        let running_trials =
            self.read_with_running_trials(|_, running_trials| running_trials.clone())?;
        let (sender, copy) = bounded(1);
        // The client may have gone away meanwhile.
        let callback = move |copy: State| drop(sender.send(Box::new(copy)));
        self.send(DriverInput::CopyRuns(
            namespace.clone(),
            runs,
            Box::new(callback),
        ))?;
        Ok((*copy.recv().map_err(|_| DriverStopped)?, running_trials))
    }

    /// Freezes the whole state, with everything acknowledged before, to be written elsewhere.
    pub fn freeze(&self) -> Result<FrozenState, DriverStopped> {
        // Freezing does not consult the leader, so catch up with an empty read first.
        self.read(|_| ())?;
        let (sender, frozen) = bounded(1);
        // The client may have gone away meanwhile.
        let callback = move |frozen: FrozenState| drop(sender.send(frozen));
        self.send(DriverInput::Freeze(Box::new(callback)))?;
        frozen.recv().map_err(|_| DriverStopped)
    }

    /// Subscribes to events from now on.
    pub fn watch(&self, filter: WatchFilter) -> Result<Subscription, DriverStopped> {
        // The driver enforces the bound: a bounded channel would allocate all of it at once.
        let (events, receiver) = unbounded();
        let alive = Arc::new(());
        self.send(DriverInput::Watch(filter, events, Arc::downgrade(&alive)))?;
        Ok(Subscription {
            events: receiver,
            _alive: alive,
        })
    }

    /// Keeps a run in the state until the hold is dropped, so that its last changes can be read
    /// although it has ended and is archived.
    pub fn hold(&self, run: RunNo) -> HoldGuard {
        let mut holds = self.holds.lock().unwrap_or_else(PoisonError::into_inner);
        *holds.entry(run).or_default() += 1;
        HoldGuard {
            run,
            holds: self.holds.clone(),
        }
    }

    pub fn is_held(&self, run: RunNo) -> bool {
        self.holds
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .contains_key(&run)
    }

    /// Compacts the log, dropping all entries that the state no longer needs.
    pub fn compact_log(&self) -> Result<(), DriverStopped> {
        self.send(DriverInput::CompactLog)
    }

    pub fn wake(&self) -> Result<(), DriverStopped> {
        self.send(DriverInput::Wake)
    }

    pub fn stop(&self) {
        // A driver that has stopped already is fine.
        let _ = self.send(DriverInput::Stop);
    }

    pub(crate) fn send(&self, input: DriverInput) -> Result<(), DriverStopped> {
        self.inputs.send(input).map_err(|_| DriverStopped)
    }
}

/// A handle to the driver whose reads see one namespace.
#[derive(Clone)]
pub struct NamespaceHandle {
    driver: DriverHandle,
    namespace: Namespace,
}

impl NamespaceHandle {
    pub fn namespace(&self) -> &Namespace {
        &self.namespace
    }

    /// For proposals, and for what all namespaces share.
    pub fn cluster(&self) -> &DriverHandle {
        &self.driver
    }

    /// See [`DriverHandle::monotonic`].
    pub fn monotonic(&self) -> NamespaceHandle {
        self.driver.monotonic().within(&self.namespace)
    }

    /// See [`DriverHandle::read`].
    pub fn read<T, F>(&self, read: F) -> Result<T, DriverStopped>
    where
        T: Send + 'static,
        F: FnOnce(NamespaceView<'_>) -> T + Send + 'static,
    {
        let namespace = self.namespace.clone();
        self.driver
            .read(move |state| read(state.within(&namespace)))
    }

    /// See [`DriverHandle::copy_of_runs`].
    pub fn copy_of_runs(&self, runs: Vec<RunId>) -> Result<(State, RunningTrials), DriverStopped> {
        self.driver.copy_of_runs(&self.namespace, runs)
    }

    pub fn is_quarantined(&self, run: &RunId) -> bool {
        self.driver.quarantine.contains(&self.namespace, run)
    }
}
