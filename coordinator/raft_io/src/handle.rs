//! The handle to the driver for the rest of the process: propose, read, watch, stop.
//!
//! The driver's thread owns the replicated state, so nobody else can lock or borrow it. A change is
//! a command that is sent to that thread, and a read is a closure that runs on it. Most methods
//! block until the answer arrives.
//!
//! The driver runs reads only when Raft has nothing to do, but it cannot interrupt one. So a closure
//! must be short, whatever the size of the cluster. Read a long list in parts, and a whole run from
//! a copy.
//!
//! Results come back over channels. We ignore a failure to send one, because it only means that the
//! caller has stopped waiting.

use std::any::Any;
use std::ops::{ControlFlow, Deref};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, bounded, unbounded};
use dagmar_daemon::panics::{self, Panicked};
use dagmar_interpreter::query::RunningTrials;
use dagmar_raft::member::Tenure;
use dagmar_raft::replica::SnapshotMeta;
use dagmar_scheduler::query::{LeaderView, QueueClock};
use dagmar_state_machine::State;
use dagmar_state_machine::command::Command;
use dagmar_state_machine::query::NamespaceView;
use dagmar_state_machine::stored::FrozenState;
use dagmar_state_types::effect::RunEvent;
use dagmar_state_types::reply::Reply;
use dagmar_types::collections::SortedMap;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{RunId, RunNo};
use dagmar_types::namespace::Namespace;
use parking_lot::Mutex;

use crate::access_view::PublishedAccess;
use crate::audit_scope::AuditScope;
use crate::peers::PeerInput;
use crate::quarantine::Quarantine;
use crate::refusals::check_reply;
use crate::store::SnapshotStore;

/// How often we propose a command that keeps being dropped by changes of leader. The same limit
/// applies to a submission that must start over because another client used up its uploaded chunks.
pub const PROPOSAL_ATTEMPTS_MAX: u32 = 10;

/// How long a call waits for a leader. An election takes one or two seconds.
pub const LEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// How many runs, workers or steps one read may visit. See [`DriverHandle::read_in_parts`].
pub const ROWS_PER_READ: usize = 256;

/// The poll interval for a submission whose graph is still being verified.
const VERIFICATION_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A durable snapshot, and the store that wrote it.
pub struct SavedSnapshot {
    pub(crate) meta: SnapshotMeta,
    pub(crate) bytes: u64,
    pub(crate) store: Box<dyn SnapshotStore>,
}

/// An input of the driver.
pub enum DriverInput {
    Propose(Vec<Proposal>),
    Read(StateRead, Consistency),
    Inspect(Inspection),
    /// Asks whether this coordinator leads, and since when.
    Tenure(Box<dyn FnOnce(Option<Tenure>) + Send>),
    /// Asks for an immutable copy of the whole state.
    Freeze(Box<dyn FnOnce(FrozenState) + Send>),
    CopyRuns(CopyRequest, Consistency),
    /// Adds a watcher. The `Weak` tells the driver whether its [`Subscription`] still exists.
    Watch(WatchFilter, Sender<WatchItem>, Weak<()>),
    /// The write with this token is durable.
    Persisted(dagmar_raft::replica::WriteToken),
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

/// A read of the state, run on the driver's thread.
pub type StateRead = Box<dyn FnOnce(&State, LeaderView<'_>) + Send>;

type ErasedRead = Box<dyn FnOnce(&State, LeaderView<'_>) -> Box<dyn Any + Send> + Send>;

/// Asks for a copy of the state with only some runs.
pub struct CopyRequest {
    pub namespace: Namespace,
    pub runs: Vec<RunId>,
    pub on_copied: OnCopied,
}

type OnCopied = Box<dyn FnOnce(State, LeaderView<'_>) + Send>;

/// Which changes a read sees.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consistency {
    /// All that were acknowledged before it. This costs a round trip to a majority.
    Linearizable,
    /// All that this member has applied, and so all that its earlier replies and events have shown.
    Monotonic,
}

/// A closure that collects metrics from this coordinator's state. It runs without consulting the
/// leader.
pub type Inspection = Box<dyn FnOnce(&State, &QueueClock) + Send>;

/// The events that a watcher subscribes to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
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

/// The most events that may be queued for one watcher. The driver drops any further ones, and later
/// sends a [`WatchItem::Reset`].
pub const WATCHER_BACKLOG_MAX: usize = 16 << 10;

/// The driver has stopped; the request may or may not have taken effect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the coordinator in this process has stopped")]
pub struct DriverStopped {
    /// None if it was asked to stop.
    failure: Option<String>,
}

impl From<DriverStopped> for Error {
    fn from(stopped: DriverStopped) -> Error {
        let mut error = Error::new(Code::Interrupted, stopped.to_string());
        error.details.extend(stopped.failure);
        error
    }
}

/// The error for work that only the leader may do. A repeated call reaches the new leader.
pub fn leader_changed_error() -> Error {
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
    /// Why the driver has ended by itself.
    failure: Arc<OnceLock<String>>,
}

/// The number of live [`HoldGuard`]s for each run.
type Holds = Arc<Mutex<SortedMap<RunNo, usize>>>;

/// A client's hold on a run, which keeps the run in the state after its end.
pub struct HoldGuard {
    run: RunNo,
    holds: Holds,
}

impl Drop for HoldGuard {
    fn drop(&mut self) {
        let mut holds = self.holds.lock();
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
        // The channel needs no bound, because it cannot grow far. Each client waits for its reply,
        // and the disk and the worker transport have at most one message each in flight.
        let (inputs, receiver) = unbounded();
        let handle = DriverHandle {
            inputs,
            access: PublishedAccess::default(),
            holds: Holds::default(),
            quarantine,
            consistency: Consistency::Linearizable,
            failure: Arc::default(),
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

    /// Who may access the cluster, as of the last applied entry. This does not wait for the driver.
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
        self.propose_all(vec![command])?
            .pop()
            .ok_or_else(|| self.stopped())
    }

    /// Like [`propose`](Self::propose), but repeats a command that a change of leader dropped. The
    /// reply is [`Reply::Dropped`] only if every attempt was.
    pub fn propose_with_retries(&self, command: &Command) -> Result<Reply, DriverStopped> {
        let mut attempts = 0;
        while attempts < PROPOSAL_ATTEMPTS_MAX {
            match self.propose(command.clone())? {
                Reply::Dropped => attempts += 1,
                // The command submits a graph that is still being verified. That will finish
                // without our help, so we poll, and do not count this as an attempt.
                Reply::RetryLater => std::thread::sleep(VERIFICATION_POLL_INTERVAL),
                reply => return Ok(reply),
            }
        }
        Ok(Reply::Dropped)
    }

    /// Like [`propose_with_retries`](Self::propose_with_retries), but fails unless the command was
    /// applied.
    pub fn propose_durably(&self, command: &Command) -> Result<(), Error> {
        check_reply(self.propose_with_retries(command)?)
    }

    /// Proposes many commands at once, in order, so that they share entries of the log.
    ///
    /// If this thread serves an audited API call, it has an [`AuditScope`]. We then add the call's
    /// audit record to its first change, so that the two are committed together.
    pub fn propose_all(&self, commands: Vec<Command>) -> Result<Vec<Reply>, DriverStopped> {
        let Some(scope) = AuditScope::current() else {
            return self.commit(commands);
        };
        // The caller may lose its access before the commands are applied. This wraps them so that
        // the state machine checks again.
        let mut commands = scope.authorize(commands);

        // A large command is uploaded in chunks first, with `Stage` commands. We audit the command
        // that uses the chunks, rather than the upload.
        if matches!(commands.first(), None | Some(Command::Stage { .. })) {
            return self.commit(commands);
        }
        let Some(record) = scope.record_command() else {
            // An earlier change of the same call has committed the record.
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

    /// Sends the commands to the driver as they are, and waits for the reply to each.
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
            .map(|reply| reply.recv().map_err(|_| self.stopped()))
            .collect()
    }

    /// Runs a read on the driver's thread; keep it short. If the caller runs under
    /// [`panics::isolate`], a panic of the read is resumed in the caller, and the driver survives.
    pub fn read<T, F>(&self, read: F) -> Result<T, DriverStopped>
    where
        T: Send + 'static,
        F: FnOnce(&State) -> T + Send + 'static,
    {
        self.read_with_leader(move |state, _| read(state))
    }

    /// Like [`read`](Self::read), without blocking a thread.
    pub async fn read_async<T: Send + 'static>(
        &self,
        read: impl FnOnce(&State) -> T + Send + 'static,
    ) -> Result<T, DriverStopped> {
        let (sender, reply) = tokio::sync::oneshot::channel();
        let read: StateRead = Box::new(move |state, _| drop(sender.send(read(state))));
        self.send(DriverInput::Read(read, self.consistency))?;
        reply.await.map_err(|_| self.stopped())
    }

    /// This coordinator's current period as the leader, or None if it does not lead. This is only
    /// its own belief: the others may already have elected a successor.
    pub async fn tenure(&self) -> Result<Option<Tenure>, DriverStopped> {
        let (sender, reply) = tokio::sync::oneshot::channel();
        self.send(DriverInput::Tenure(Box::new(move |tenure| {
            let _ = sender.send(tenure);
        })))?;
        reply.await.map_err(|_| self.stopped())
    }

    /// Like [`read_async`](Self::read_async), but fails unless a majority confirms during the call
    /// that this coordinator leads.
    pub async fn read_as_leader<T: Send + 'static>(
        &self,
        read: impl FnOnce(&State, Tenure) -> T + Send + 'static,
    ) -> Result<(Tenure, T), Error> {
        let driver = DriverHandle {
            consistency: Consistency::Linearizable,
            ..self.clone()
        };
        match tokio::time::timeout(LEADER_TIMEOUT, driver.read_within_one_tenure(read)).await {
            Ok(result) => result,
            Err(_elapsed) => Err(leader_changed_error()),
        }
    }

    /// Reads, and checks that this coordinator led throughout. The handle must be linearizable.
    async fn read_within_one_tenure<T: Send + 'static>(
        &self,
        read: impl FnOnce(&State, Tenure) -> T + Send + 'static,
    ) -> Result<(Tenure, T), Error> {
        // A coordinator that has just started may be about to win its election.
        if self.tenure().await?.is_none() {
            self.wait_for_leader().await?;
        }
        let tenure = self.tenure().await?.ok_or_else(leader_changed_error)?;
        let value = self.read_async(move |state| read(state, tenure)).await?;
        // A successful read does not prove that we still lead. If we became a follower meanwhile,
        // the new leader has confirmed the read for us.
        if self.tenure().await? != Some(tenure) {
            return Err(leader_changed_error());
        }
        Ok((tenure, value))
    }

    /// Waits until the cluster has a leader, without which a linearizable read cannot complete.
    async fn wait_for_leader(&self) -> Result<(), DriverStopped> {
        self.read_async(|_| ()).await
    }

    /// Waits until the local state is as recent as this handle's [`Consistency`] demands.
    pub fn catch_up(&self) -> Result<(), DriverStopped> {
        self.read(|_| ())
    }

    /// Calls `read_part` until it returns `Break`, and returns `progress`, in which it keeps its
    /// results and its position. Each call should visit at most [`ROWS_PER_READ`] rows. The driver
    /// does its other work between the calls, so each sees the same state as the last or a newer one.
    pub fn read_in_parts<P, F>(&self, mut progress: P, mut read_part: F) -> Result<P, DriverStopped>
    where
        P: Send + 'static,
        F: FnMut(&State, &mut P) -> ControlFlow<()> + Send + 'static,
    {
        let caught_up = self.monotonic();
        let mut handle = self;
        loop {
            // The closure and its progress move to the driver's thread and back.
            let flow;
            (flow, progress, read_part) = handle.read(move |state| {
                let flow = read_part(state, &mut progress);
                (flow, progress, read_part)
            })?;
            if flow.is_break() {
                return Ok(progress);
            }
            // Only the first part needs a round trip to a majority.
            handle = &caught_up;
        }
    }

    /// Like [`read`](Self::read), but also passes what only the leader knows.
    pub fn read_with_leader<T, F>(&self, read: F) -> Result<T, DriverStopped>
    where
        T: Send + 'static,
        F: FnOnce(&State, LeaderView<'_>) -> T + Send + 'static,
    {
        let boxed =
            self.read_erased(Box::new(move |state, leader| Box::new(read(state, leader))))?;
        // The downcast cannot fail, since the closure has boxed a `T`.
        let value = boxed.downcast::<T>().map_err(|_| self.stopped())?;
        Ok(*value)
    }

    /// The part of a read that is compiled once, instead of for each of over a hundred closures.
    fn read_erased(&self, read: ErasedRead) -> Result<Box<dyn Any + Send>, DriverStopped> {
        let (sender, reply) = bounded::<Result<Box<dyn Any + Send>, Panicked>>(1);
        let is_isolated = panics::is_isolated();
        let read_and_reply = move |state: &State, leader: LeaderView<'_>| {
            // A read changes nothing, so the driver can continue after its panic.
            let result = if is_isolated {
                panics::isolate(|| read(state, leader))
            } else {
                Ok(read(state, leader))
            };
            let _ = sender.send(result);
        };

        self.send(DriverInput::Read(
            Box::new(read_and_reply),
            self.consistency,
        ))?;
        match reply.recv().map_err(|_| self.stopped())? {
            Ok(boxed) => Ok(boxed),
            Err(panicked) => panicked.resume(),
        }
    }

    /// Copies runs, so that a slow read can use them without blocking the driver. This is cheap, as
    /// the state is copy-on-write.
    pub fn copy_of_runs(
        &self,
        namespace: &Namespace,
        runs: Vec<RunId>,
    ) -> Result<State, DriverStopped> {
        self.copy(namespace, runs, |copy, _| copy)
    }

    /// Like [`copy_of_runs`](Self::copy_of_runs) for one run, with its running trials.
    pub fn copy_of_run(
        &self,
        namespace: &Namespace,
        run: &RunId,
    ) -> Result<(State, RunningTrials), DriverStopped> {
        self.copy(namespace, vec![run.clone()], |copy, leader| {
            let running_trials = match copy.runs().next() {
                Some(run) => leader.running_trials(run.number()).clone(),
                None => RunningTrials::default(),
            };
            (copy, running_trials)
        })
    }

    fn copy<T: Send + 'static>(
        &self,
        namespace: &Namespace,
        runs: Vec<RunId>,
        finish: fn(State, LeaderView<'_>) -> T,
    ) -> Result<T, DriverStopped> {
        let (sender, reply) = bounded(1);
        let request = CopyRequest {
            namespace: namespace.clone(),
            runs,
            on_copied: Box::new(move |copy, leader| drop(sender.send(finish(copy, leader)))),
        };
        self.send(DriverInput::CopyRuns(request, self.consistency))?;
        reply.recv().map_err(|_| self.stopped())
    }

    /// Returns an immutable copy of the whole state, which another thread can then serialize.
    pub fn freeze(&self) -> Result<FrozenState, DriverStopped> {
        // The driver freezes whatever state it has, which may lag behind that of the leader.
        self.catch_up()?;
        let (sender, frozen) = bounded(1);
        let callback = move |frozen: FrozenState| drop(sender.send(frozen));
        self.send(DriverInput::Freeze(Box::new(callback)))?;
        frozen.recv().map_err(|_| self.stopped())
    }

    /// Subscribes to events from now on.
    pub fn watch(&self, filter: WatchFilter) -> Result<Subscription, DriverStopped> {
        // A bounded channel would allocate its whole capacity up front, so we let the driver
        // enforce `WATCHER_BACKLOG_MAX` instead.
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
        let mut holds = self.holds.lock();
        *holds.entry(run).or_default() += 1;
        HoldGuard {
            run,
            holds: self.holds.clone(),
        }
    }

    pub fn is_held(&self, run: RunNo) -> bool {
        self.holds.lock().contains_key(&run)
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

    pub fn send(&self, input: DriverInput) -> Result<(), DriverStopped> {
        self.inputs.send(input).map_err(|_| self.stopped())
    }

    /// Records why the driver ends. Call it before the driver is dropped, which wakes its clients.
    pub fn record_failure(&self, reason: String) {
        self.failure.get_or_init(|| reason);
    }

    pub fn failure(&self) -> Option<String> {
        self.failure.get().cloned()
    }

    fn stopped(&self) -> DriverStopped {
        DriverStopped {
            failure: self.failure(),
        }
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
    pub fn copy_of_runs(&self, runs: Vec<RunId>) -> Result<State, DriverStopped> {
        self.driver.copy_of_runs(&self.namespace, runs)
    }

    pub fn is_quarantined(&self, run: &RunId) -> bool {
        self.driver.quarantine.contains(&self.namespace, run)
    }
}
