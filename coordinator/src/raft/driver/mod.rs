//! The driver: the one loop that owns a member, feeds it inputs and performs its outputs.
//!
//! The [`Member`] is this coordinator's Raft replica and state machine, and does no I/O. Other
//! threads send it proposals, reads and peer messages through a `DriverHandle`. The driver passes
//! its outputs on to the disk, peers, workers and waiting clients. Every request goes through this
//! one thread, so slow work must be handed to another.

mod counters;
mod instruments;
pub mod snapshot_writer;
mod watchers;

use std::path::PathBuf;
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender};
use dagmar_common::ids::StreamNo;
use dagmar_common::record::RunStatus;
use dagmar_coordinator_core::command::LogPosition;
use dagmar_coordinator_core::effect::{Effect, Reply};
use dagmar_daemon::clock;
use dagmar_member::{HaltReason, Member, MemberOutput, StreamEvent};
use dagmar_replica::{OutgoingMessage, RaftRole, RoleState};
use thiserror::Error;

use self::counters::EndCounters;
use self::instruments::Instruments;
pub use self::snapshot_writer::SnapshotWriter;
use self::watchers::Watchers;
use crate::quarantine::Quarantine;
use crate::raft::access_view::PublishedAccess;
use crate::raft::disk::DiskThread;
use crate::raft::handle::{Consistency, DriverInput, StateRead, WatchFilter};
use crate::raft::leader_queues::{AlertQueue, LeaderTask, TaskQueue};
use crate::raft::peers::{FailureCause, PeerInput, Peers, ReceivedSnapshot};
use crate::raft::worker_transport::WorkerTransport;

/// The retry interval for resetting a watcher that fell behind.
const RESET_RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// A member whose clients are channels, and whose reads are closures.
pub type DriverMember = Member<Sender<Reply>, StateRead>;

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
    pub access: PublishedAccess,
    pub disk: DiskThread,
    pub snapshots: SnapshotWriter,
    pub tasks: Box<dyn TaskQueue>,
    pub alerts: Box<dyn AlertQueue>,
    pub quarantine: Quarantine,
    /// Whether to write nothing until the first command, with which a new log then starts.
    pub waits_for_first_command: bool,
    pub transport: T,
    /// The other coordinators; None if this one is alone.
    pub peers: Option<Peers>,
}

pub struct Driver<T> {
    parts: DriverParts<T>,
    watchers: Watchers,
    counters: EndCounters,
    instruments: Instruments,
    inputs: Receiver<DriverInput>,
    worker_events: Vec<(StreamNo, StreamEvent)>,
    is_stopping: bool,
}

impl<T: WorkerTransport> Driver<T> {
    pub fn new(parts: DriverParts<T>, inputs: Receiver<DriverInput>) -> Self {
        Driver {
            parts,
            watchers: Watchers::default(),
            counters: EndCounters::default(),
            instruments: Instruments::default(),
            inputs,
            worker_events: Vec::new(),
            is_stopping: false,
        }
    }

    /// Runs until the driver is stopped or something breaks.
    pub fn run(mut self) -> Result<(), DriverError> {
        self.parts.access.update(self.parts.member.state());
        let result = self.serve();
        // Clients that still wait learn that this driver will not reply.
        for reply_sender in self.parts.member.abandon() {
            reply_to(&reply_sender, Reply::Dropped);
        }

        let cause = result.as_ref().err().and_then(FailureCause::of_driver);
        if let Some(cause) = cause
            && let Some(Peers {
                network, roster, ..
            }) = &self.parts.peers
        {
            network.report_failure(roster.addresses().values(), roster.local_id(), cause);
        }
        result
    }

    fn serve(&mut self) -> Result<(), DriverError> {
        // The election writes to the log. For a local run, delay it until the submission has
        // arrived, so that one write holds both and a crash cannot leave a log without a run.
        while self.parts.waits_for_first_command
            && !self.parts.member.has_proposals()
            && !self.is_stopping
        {
            match self.inputs.recv() {
                Ok(input) => self.handle_input(input)?,
                Err(_) => return Ok(()),
            }
        }

        self.drain_inputs()?;
        let member = &mut self.parts.member;
        // Campaign at once: a single replica has nobody to wait for, and peers refuse while they
        // have a leader. A new member that is not a voter yet must not, or it would elect itself.
        if member.membership().voters.contains(&member.id()) {
            member.campaign();
        }

        while !self.is_stopping {
            self.process_outputs()?;
            self.wait()?;
        }
        Ok(())
    }

    /// Performs everything that follows from the inputs and from the time.
    fn process_outputs(&mut self) -> Result<(), DriverError> {
        if let Some(peers) = &self.parts.peers {
            self.parts.member.set_levels(peers.roster.levels());
        }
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

    /// Passes a task to its queue. A task of a quarantined run is skipped, and stays open.
    fn enqueue(&mut self, task: LeaderTask) -> Result<(), DriverError> {
        let DriverParts {
            member,
            tasks,
            quarantine,
            ..
        } = &mut self.parts;
        match member.state().run(task.run()) {
            Some(run) if !quarantine.contains(run.namespace(), run.run_id()) => tasks
                .enqueue(run.namespace(), task)
                .map_err(DriverError::Thread),
            _ => Ok(()),
        }
    }

    /// Blocks for one input, then takes all that have arrived, so that they share the next entry.
    fn wait(&mut self) -> Result<(), DriverError> {
        let mut timeout = self.time_until_wakeup();
        let is_a_watcher_behind = self.watchers.send_resets();
        if is_a_watcher_behind {
            timeout = timeout.min(RESET_RETRY_INTERVAL);
        }

        match self.inputs.recv_timeout(timeout) {
            Ok(input) => self.handle_input(input)?,
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => self.is_stopping = true,
        }
        self.drain_inputs()
    }

    fn drain_inputs(&mut self) -> Result<(), DriverError> {
        while let Ok(input) = self.inputs.try_recv() {
            self.handle_input(input)?;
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
            DriverInput::Read(read, Consistency::Linearizable) => member.read(read),
            DriverInput::Read(read, Consistency::Monotonic) => {
                read(member.state(), &|| member.running_trials());
            }
            DriverInput::Inspect(inspect) => inspect(member.state(), &self.instruments.queue_clock),
            DriverInput::Tenure(callback) => callback(member.tenure()),
            DriverInput::Freeze(callback) => callback(member.freeze()),
            DriverInput::CopyRuns(namespace, runs, callback) => {
                callback(member.clone_runs(&namespace, &runs))
            }
            DriverInput::Watch(filter, events, alive) => {
                // The stream of an ended run ends at once: no event would ever close it.
                let expects_events = match filter {
                    WatchFilter::Run(run) => member
                        .state()
                        .run(run)
                        .is_some_and(|view| view.status() == RunStatus::Running),
                    WatchFilter::Lifecycle | WatchFilter::All => true,
                };
                if expects_events {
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
            DriverInput::Wake => {}
        }
        Ok(())
    }

    /// A deleted log explains a failure better than the operation that noticed it first.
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
        output: MemberOutput<Sender<Reply>, StateRead>,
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
            MemberOutput::Reply { ticket, reply } => reply_to(&ticket, reply),
            MemberOutput::ReadReady(read) => read(member.state(), &|| member.running_trials()),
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
            MemberOutput::Decide(request) => self.enqueue(LeaderTask::Decide(request))?,
            MemberOutput::RoleChanged(role_state) => self.on_role_changed(role_state),
            MemberOutput::ToPeer(message) => self.send(message),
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
        // Alerts wait for an entry of the current term. While a new leader applies older
        // entries, its outbox may still hold alerts that a later entry marks as delivered.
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
    fn send(&mut self, message: OutgoingMessage) {
        if let Some(peers) = &mut self.parts.peers {
            peers.send(message);
        }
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
