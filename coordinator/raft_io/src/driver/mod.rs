//! The driver: the one loop that owns a member, feeds it inputs and performs its outputs.
//!
//! The [`Member`] is this coordinator's Raft replica and state machine, and does no I/O. Other
//! threads send it proposals, reads and peer messages through a `DriverHandle`. The driver passes
//! its outputs on to the disk, peers, workers and waiting clients. Every request goes through this
//! one thread, so slow work must be handed to another, and reads wait until all other work is done.
//!
//! The driver never waits for a slow subscriber to the events of runs. It drops the events instead,
//! and later tells the subscriber to read the state again.

mod counters;
mod instruments;
mod reads;
pub mod snapshot_writer;
mod watchers;

use std::ops::ControlFlow;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender};
use dagmar_daemon::clock;
use dagmar_raft::member::{HaltReason, Member, MemberOutput, StreamEvent};
use dagmar_raft::replica::{OutgoingMessage, RaftRole, RoleState};
use dagmar_run_log::RunStatus;
use dagmar_state_machine::command::LogPosition;
use dagmar_state_types::effect::Effect;
use dagmar_state_types::reply::Reply;
use dagmar_types::ids::StreamNo;
use thiserror::Error;

use self::counters::EndCounters;
use self::instruments::Instruments;
use self::reads::{ReadQueue, reading_time};
pub use self::snapshot_writer::SnapshotWriter;
use self::watchers::Watchers;
use crate::access_view::PublishedAccess;
use crate::disk::DiskThread;
use crate::handle::{Consistency, CopyRequest, DriverInput, Inspection, StateRead, WatchFilter};
use crate::leader_queues::{AlertQueue, LeaderTask, TaskQueue};
use crate::peers::{FailureCause, PeerInput, Peers, ReceivedSnapshot};
use crate::quarantine::Quarantine;
use crate::worker_transport::WorkerTransport;

/// The retry interval for resetting a watcher that fell behind.
const RESET_RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// The member keeps a value of ours with each pending request, and hands it back when the request
/// can be answered. For a proposal that is the reply channel. Reads need none, because they wait
/// in our [`ReadQueue`].
pub type DriverMember = Member<Sender<Reply>, ()>;

enum QueuedRead {
    State(StateRead),
    Inspection(Inspection),
    Copy(CopyRequest),
}

/// The reason why a driver ended without being asked to.
#[derive(Debug, Error)]
pub enum DriverError {
    #[error("{0}")]
    Disk(String),
    #[error(
        "{} was deleted while the coordinator was running; restart the coordinator to rejoin the \
         cluster with an empty log",
        .0.display()
    )]
    LogDeleted(PathBuf),
    #[error("the embedded worker failed: {0}")]
    Transport(std::io::Error),
    #[error("cannot start a thread: {0}")]
    Thread(std::io::Error),
    #[error("{0}")]
    Halted(HaltReason),
}

/// The parts that a driver owns.
pub struct DriverParts<T> {
    pub member: DriverMember,
    /// A copy of who may access the cluster, which we keep up to date for other threads.
    pub access: PublishedAccess,
    pub disk: DiskThread,
    pub snapshots: SnapshotWriter,
    /// Takes the leader's slow work off this thread, such as archiving a run or evaluating the
    /// condition of a step.
    pub tasks: Box<dyn TaskQueue>,
    pub alerts: Box<dyn AlertQueue>,
    /// The runs whose work an operator has suspended, for example because they crash the leader.
    pub quarantine: Quarantine,
    /// Set for a new local run, whose log must stay empty until the run is submitted.
    pub waits_for_first_command: bool,
    /// The connections to the workers.
    pub transport: T,
    /// The other coordinators; None if this one is alone.
    pub peers: Option<Peers>,
}

pub struct Driver<T> {
    parts: DriverParts<T>,
    reads: ReadQueue<QueuedRead>,
    watchers: Watchers,
    /// Metrics that count what has succeeded, failed, or was skipped or cancelled.
    counters: EndCounters,
    /// Metrics about Raft and about the time that steps spend queued.
    instruments: Instruments,
    inputs: Receiver<DriverInput>,
    /// A buffer that `poll_workers` reuses.
    worker_events: Vec<(StreamNo, StreamEvent)>,
    is_stopping: bool,
}

impl<T: WorkerTransport> Driver<T> {
    pub fn new(parts: DriverParts<T>, inputs: Receiver<DriverInput>) -> Self {
        Driver {
            parts,
            reads: ReadQueue::new(),
            watchers: Watchers::default(),
            counters: EndCounters::default(),
            instruments: Instruments::default(),
            inputs,
            worker_events: Vec::new(),
            is_stopping: false,
        }
    }

    /// Runs until the driver is stopped or something breaks.
    pub fn run(&mut self) -> Result<(), DriverError> {
        self.parts.access.update(self.parts.member.state());
        let result = self.serve();
        // Clients that still wait learn that this driver will not reply.
        for reply_sender in self.parts.member.abandon() {
            reply_to(&reply_sender, Reply::Dropped);
        }

        if let Err(error) = &result {
            self.report_failure_to_peers(error);
        }
        result
    }

    /// Tells the other coordinators why this one exits. They would otherwise see only that it has
    /// become unreachable.
    fn report_failure_to_peers(&self, error: &DriverError) {
        if let Some(cause) = FailureCause::of_driver(error)
            && let Some(peers) = &self.parts.peers
        {
            let Peers {
                network, roster, ..
            } = peers;
            network.report_failure(roster.addresses().values(), roster.local_id(), cause);
        }
    }

    fn serve(&mut self) -> Result<(), DriverError> {
        if self.parts.waits_for_first_command && self.wait_for_first_command()?.is_break() {
            return Ok(());
        }

        self.drain_inputs()?;
        let member = &mut self.parts.member;
        // We start an election without waiting for a timeout. A single replica wins it at once, and
        // in a cluster it does no harm, because peers refuse to vote while they have a leader. A
        // new member that is not a voter yet must not do this, or it would elect itself.
        if member.membership().voters.contains(&member.id()) {
            member.campaign();
        }

        while !self.is_stopping {
            let started_at = Instant::now();
            self.process_outputs()?;
            self.run_reads(reading_time(started_at.elapsed()));
            self.wait_for_inputs()?;
        }
        // Reads that arrived before the request to stop still get their answers.
        self.run_reads(Duration::MAX);
        Ok(())
    }

    /// Runs the reads that are ready, until none is left or the time is up.
    fn run_reads(&mut self, time: Duration) {
        let member = &mut self.parts.member;
        let started_at = Instant::now();
        while let Some(read) = self.reads.pop_ready() {
            match read {
                QueuedRead::State(read) => read(member.state(), member.leader_view()),
                QueuedRead::Inspection(inspect) => {
                    inspect(member.state(), &self.instruments.queue_clock);
                }
                QueuedRead::Copy(request) => {
                    let copy = member.clone_runs(&request.namespace, &request.runs);
                    (request.on_copied)(copy, member.leader_view());
                }
            }
            if started_at.elapsed() >= time {
                return;
            }
        }
    }

    /// Asks a majority to confirm the linearizable reads that wait, unless it is being asked already.
    fn confirm_reads(&mut self) {
        if self.reads.start_round() {
            self.parts.member.read(());
        }
    }

    /// Handles inputs until a command is proposed or we are told to stop. Returns `Break` if all
    /// handles were dropped first.
    ///
    /// An election writes to the log, so a local run delays it until the submission has arrived.
    /// One write then holds both, and a crash cannot leave behind a log without a run.
    fn wait_for_first_command(&mut self) -> Result<ControlFlow<()>, DriverError> {
        while !self.parts.member.has_proposals() && !self.is_stopping {
            let Ok(input) = self.inputs.recv() else {
                return Ok(ControlFlow::Break(()));
            };
            self.handle_input(input)?;
            self.run_reads(Duration::MAX);
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Performs all outputs that the member has for us after the latest inputs and expired timers.
    fn process_outputs(&mut self) -> Result<(), DriverError> {
        if let Some(peers) = &self.parts.peers {
            // A level is a version of the state machine's rules. During an upgrade, the member
            // needs to know the highest one that all coordinators support.
            self.parts.member.set_levels(peers.roster.levels());
        }
        self.confirm_reads();
        while let Some(output) = self.parts.member.next_output(clock::now()) {
            self.handle_output(output)?;
        }
        let DriverParts { member, peers, .. } = &mut self.parts;
        if let Some(peers) = peers {
            peers.publish_status(member.role_state(), member.membership());
            peers.publish_checksums(member.state_hashes());
        }
        Ok(())
    }

    /// Hands a task to the background threads, unless its run is gone or quarantined. A skipped
    /// task is not lost: the state gives it to each new leader until its result is in the log.
    fn enqueue(&mut self, task: LeaderTask) -> Result<(), DriverError> {
        let DriverParts {
            member,
            tasks,
            quarantine,
            ..
        } = &mut self.parts;
        let Some(run) = member.state().run(task.run()) else {
            return Ok(());
        };
        if quarantine.contains(run.namespace(), run.run_id()) {
            return Ok(());
        }
        tasks
            .enqueue(run.namespace(), task)
            .map_err(DriverError::Thread)
    }

    /// Blocks until an input arrives or a timer is due. We then handle all waiting inputs, so that
    /// concurrent proposals are batched into one log entry.
    fn wait_for_inputs(&mut self) -> Result<(), DriverError> {
        let mut timeout = self.time_until_wakeup();
        let is_a_watcher_behind = self.watchers.send_resets();
        if is_a_watcher_behind {
            timeout = timeout.min(RESET_RETRY_INTERVAL);
        }
        if self.reads.has_ready() {
            return self.drain_inputs();
        }

        match self.inputs.recv_timeout(timeout) {
            Ok(input) => self.handle_input(input)?,
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => self.is_stopping = true,
        }
        self.drain_inputs()
    }

    fn drain_inputs(&mut self) -> Result<(), DriverError> {
        // Inputs that arrive meanwhile wait, or a steady stream of them could hold up heartbeats.
        for _ in 0..self.inputs.len() {
            if let Ok(input) = self.inputs.try_recv() {
                self.handle_input(input)?;
            }
        }
        Ok(())
    }

    fn time_until_wakeup(&mut self) -> Duration {
        let now = clock::boot();
        let transport_wakeup = self.parts.transport.next_wakeup();
        let member_wakeup = self.parts.member.next_wakeup(now);
        let deadline = transport_wakeup.map_or(member_wakeup, |wakeup| wakeup.min(member_wakeup));
        Duration::from_micros(deadline.0.saturating_sub(now.0))
    }

    fn handle_input(&mut self, input: DriverInput) -> Result<(), DriverError> {
        let DriverParts {
            member, snapshots, ..
        } = &mut self.parts;
        match input {
            DriverInput::Propose(proposals) => {
                for proposal in proposals {
                    member.propose(proposal.command, proposal.reply_to);
                }
            }
            DriverInput::Read(read, consistency) => {
                self.reads.push(QueuedRead::State(read), consistency);
            }
            DriverInput::Inspect(inspect) => {
                let read = QueuedRead::Inspection(inspect);
                self.reads.push(read, Consistency::Monotonic);
            }
            DriverInput::Tenure(callback) => callback(member.tenure()),
            DriverInput::Freeze(callback) => callback(member.freeze()),
            DriverInput::CopyRuns(request, consistency) => {
                self.reads.push(QueuedRead::Copy(request), consistency);
            }
            DriverInput::Watch(filter, events, alive) => {
                // If the run has already ended, no event would ever close the watcher's stream. We
                // then drop `events` here, which closes it at once.
                if expects_events(member, filter) {
                    self.watchers.add(filter, events, alive);
                }
            }
            DriverInput::Persisted(token) => member.on_persisted(clock::now(), token),
            DriverInput::SnapshotSaved(saved) => {
                let (meta, bytes) = snapshots.finish(saved);
                member.on_snapshot_saved(meta, bytes);
            }
            DriverInput::Stop => {
                tracing::debug!("stopping the driver");
                self.is_stopping = true;
            }
            DriverInput::DiskFailed(reason) => return Err(self.disk_error(reason)),
            DriverInput::Peer(input) => handle_peer_input(member, input),
            DriverInput::CompactLog => member.purge_log(),
            // This only interrupts our wait, so that the workers get polled.
            DriverInput::Wake => {}
        }
        Ok(())
    }

    /// The error for a failed disk operation. If somebody has deleted the log directory, we report
    /// that, because it helps the operator more than the name of the operation that failed.
    fn disk_error(&self, reason: String) -> DriverError {
        match &self.parts.peers {
            Some(peers) if !peers.log_dir.exists() => {
                DriverError::LogDeleted(peers.log_dir.clone())
            }
            _ => DriverError::Disk(reason),
        }
    }

    fn handle_output(
        &mut self,
        output: MemberOutput<Sender<Reply>, ()>,
    ) -> Result<(), DriverError> {
        let DriverParts {
            member,
            access,
            disk,
            snapshots,
            transport,
            ..
        } = &mut self.parts;
        match output {
            MemberOutput::Persist(persist) => {
                tracing::debug!(token = ?persist.token, "writing to the log");
                self.instruments.on_write_started(member);
                disk.persist(persist);
            }
            MemberOutput::Applied(entry) => self.on_applied(entry.position),
            MemberOutput::Reply {
                ticket: client,
                reply,
            } => reply_to(&client, reply),
            MemberOutput::ReadReady(()) => {
                self.reads.on_confirmed();
                self.confirm_reads();
            }
            MemberOutput::LocalWorkerReady { stream, session } => {
                tracing::debug!(
                    stream = stream.0,
                    session = session.0,
                    "embedded worker is ready"
                );
                transport.on_local_worker_ready(stream, session);
            }
            MemberOutput::ToWorker { stream, message } => {
                let sequence = message.sequence;
                let kind = message.message.name();
                tracing::debug!(stream = stream.0, sequence, kind, "sending to worker");
                transport.send(stream, message);
            }
            MemberOutput::CloseWorker { stream, reason } => {
                tracing::info!(stream = stream.0, ?reason, "worker stream closed");
                transport.close(stream);
            }
            MemberOutput::PollWorkers => self.poll_workers()?,
            MemberOutput::SnapshotDue(meta) => {
                tracing::debug!(index = %meta.index, "starting snapshot");
                snapshots.start(member.freeze(), meta);
            }
            MemberOutput::TruncateBefore(index) => disk.truncate_before(index),
            MemberOutput::Halt(reason) => return Err(DriverError::Halted(reason)),
            MemberOutput::Archive { run } => self.enqueue(LeaderTask::Archive(run))?,
            MemberOutput::ResolveReferences { run } => {
                self.enqueue(LeaderTask::ResolveReferences(run))?;
            }
            MemberOutput::Decide(request) => self.enqueue(LeaderTask::Decide(request))?,
            MemberOutput::RoleChanged(role_state) => self.on_role_changed(role_state),
            MemberOutput::ToPeer(message) => self.send_to_peer(message),
            MemberOutput::Installed(meta) => {
                access.update(member.state());
                tracing::info!(index = %meta.index, "installed the leader's snapshot");
                self.watchers.reset_all();
            }
            MemberOutput::Refused(reason) => tracing::warn!("{reason}"),
        }
        Ok(())
    }

    fn on_applied(&mut self, position: LogPosition) {
        let DriverParts {
            member,
            access,
            alerts,
            ..
        } = &mut self.parts;
        access.update(member.state());
        let effects = member.effects().len();
        tracing::debug!(index = %position.index, effects, "applied entry");
        for effect in member.effects() {
            if let Effect::Event(event) = effect {
                self.watchers.publish(event);
                self.counters.count(event);
            }
        }

        self.instruments.on_applied(member, position);
        let role_state = member.role_state();
        // The state lists the alerts that have yet to be delivered. While a new leader still
        // applies entries of earlier terms, that list may include alerts that a later entry marks
        // as delivered. To avoid sending them twice, we wait for an entry of our own term.
        if role_state.role == RaftRole::Leader && role_state.term == position.term {
            alerts.on_applied(role_state.term, member.state().alerts());
        }
    }

    fn poll_workers(&mut self) -> Result<(), DriverError> {
        self.parts
            .transport
            .exchange(&mut self.worker_events)
            .map_err(DriverError::Transport)?;
        for (stream, event) in self.worker_events.drain(..) {
            tracing::debug!(
                stream = stream.0,
                kind = event.name(),
                "received from worker"
            );
            self.parts.member.on_stream_event(stream, event);
        }
        Ok(())
    }

    fn on_role_changed(&mut self, role_state: RoleState) {
        tracing::debug!(?role_state, "role changed");
        let roster = self.parts.peers.as_ref().map(|peers| &*peers.roster);
        self.instruments.on_role_changed(role_state, roster);
        if role_state.role != RaftRole::Leader {
            // Only the leader serves workers. Closing their streams makes them look for it.
            self.parts.transport.close_all();
            self.parts.alerts.on_leadership_lost();
        }
    }

    /// Sends a message to another member. A coordinator that is alone has nobody to send to.
    fn send_to_peer(&mut self, message: OutgoingMessage) {
        if let Some(peers) = &mut self.parts.peers {
            peers.send(message);
        }
    }
}

/// Whether events that match `filter` can still occur.
fn expects_events(member: &DriverMember, filter: WatchFilter) -> bool {
    match filter {
        WatchFilter::Run(run) => member
            .state()
            .run(run)
            .is_some_and(|view| view.status() == RunStatus::Running),
        WatchFilter::Lifecycle | WatchFilter::All => true,
    }
}

/// Passes a peer event to the member.
fn handle_peer_input(member: &mut DriverMember, input: PeerInput) {
    match input {
        PeerInput::Message(from, bytes) => member.on_peer_message(from, &bytes),
        PeerInput::Snapshot(received) => {
            let ReceivedSnapshot {
                from,
                raft_message,
                meta,
                state,
            } = *received;
            member.on_peer_snapshot(from, &raft_message, meta, state);
        }
        PeerInput::Unreachable(peer) => member.report_unreachable(peer),
        PeerInput::SnapshotSent { peer, is_durable } => member.report_snapshot(peer, is_durable),
        PeerInput::Change(change, reply_sender) => {
            // The client may have gone away.
            let _ = reply_sender.send(member.change_membership(change));
        }
        PeerInput::Transfer(to) => member.transfer_leadership(to),
        PeerInput::Diverged(index) => member.report_divergence(index),
    }
}

fn reply_to(reply_sender: &Sender<Reply>, reply: Reply) {
    // The client may have gone away.
    let _ = reply_sender.send(reply);
}
