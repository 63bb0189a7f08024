//! The driver: the one loop that owns a member, feeds it inputs and performs its outputs.

pub mod snapshotting;
mod tally;
mod watchers;

use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender};
use dagmar_common::ids::StreamNo;
use dagmar_common::record::RunStatus;
use dagmar_common::time::BootTime;
use dagmar_coordinator_core::effect::{Effect, Reply};
use dagmar_member::{FromStream, Halt, Member, MemberOutput};
use dagmar_replica::{Outgoing, Role};
use thiserror::Error;

use self::tally::EndCounters;
use self::watchers::Watchers;
use crate::background::archiver::Archiver;
use crate::background::evaluator::Evaluator;
use crate::quarantine::Quarantine;
use crate::raft::disk::Disk;
use crate::raft::handle::{DriverInput, Interest, Look};
use crate::raft::peers::{PeerInput, Peers, ReceivedSnapshot};
use crate::raft::worker_links::Links;
use dagmar_daemon::clock;

pub use self::snapshotting::SnapshotWriter;

/// The retry interval for resetting a watcher that fell behind.
const REMIND_AFTER: Duration = Duration::from_millis(10);

/// A member whose clients are channels, and whose reads are closures.
pub type DriverMember = Member<Sender<Reply>, Look>;

/// The reason why a driver ended without being asked to.
#[derive(Debug, Error)]
pub enum DriverError {
    #[error("{0}")]
    Disk(String),
    #[error("the worker in this process cannot go on: {0}")]
    Links(std::io::Error),
    #[error("a thread cannot be started: {0}")]
    Thread(std::io::Error),
    #[error("{0}")]
    Halted(Halt),
}

/// The parts that a driver owns.
pub struct Parts<L> {
    pub member: DriverMember,
    pub disk: Disk,
    pub snapshots: SnapshotWriter,
    /// Archives ended runs; None if the owner of the coordinator does that.
    pub archiver: Option<Archiver>,
    pub decider: Evaluator,
    pub quarantine: Quarantine,
    /// Whether to write nothing until the first command, with which a new log then starts.
    pub waits_for_first: bool,
    pub links: L,
    /// The other coordinators; None if this one is alone.
    pub peers: Option<Peers>,
}

pub struct Driver<L> {
    parts: Parts<L>,
    watchers: Watchers,
    tally: EndCounters,
    inputs: Receiver<DriverInput>,
    arrived: Vec<(StreamNo, FromStream)>,
    stopping: bool,
}

impl<L: Links> Driver<L> {
    pub fn new(parts: Parts<L>, inputs: Receiver<DriverInput>) -> Self {
        let (watchers, tally) = (Watchers::default(), EndCounters::default());
        Driver { parts, watchers, tally, inputs, arrived: Vec::new(), stopping: false }
    }

    /// Runs until the driver is stopped or something breaks. Campaigns at once: a single replica
    /// has nobody to wait for, and others refuse while they have a leader.
    pub fn run(mut self) -> Result<(), DriverError> {
        let ended = self.serve();
        // Clients that still wait learn that this driver will not answer.
        for answer in self.parts.member.abandon() {
            reply_to(&answer, Reply::Dropped);
        }
        ended
    }

    fn serve(&mut self) -> Result<(), DriverError> {
        // Reads and watchers do not create a log: if the process died between its first two writes,
        // a log without a run would be left.
        while self.parts.waits_for_first && !self.parts.member.has_proposals() && !self.stopping {
            match self.inputs.recv() {
                Ok(input) => self.take(input)?,
                Err(_) => return Ok(()),
            }
        }
        self.take_all()?;
        let member = &mut self.parts.member;
        // A new member without a vote would elect itself.
        if member.membership().voters.contains(&member.id()) {
            member.campaign();
        }
        while !self.stopping {
            self.work()?;
            self.wait()?;
        }
        Ok(())
    }

    /// Performs everything that follows from the inputs and from the time.
    fn work(&mut self) -> Result<(), DriverError> {
        if let Some(peers) = &self.parts.peers {
            self.parts.member.knows(peers.roster.levels());
        }
        while let Some(output) = self.parts.member.next_output(clock::now()) {
            if !self.is_quarantined(&output) {
                self.perform(output)?;
            }
        }
        let Parts { member, peers, .. } = &mut self.parts;
        if let Some(peers) = peers {
            peers.note(member.standing(), member.membership());
            peers.compare(member.checks());
        }
        Ok(())
    }

    /// Whether an output is work for a quarantined run. The state keeps such work open, and asks
    /// each new leader for it again.
    fn is_quarantined(&self, output: &MemberOutput<Sender<Reply>, Look>) -> bool {
        let run = match output {
            MemberOutput::Archive { run } => *run,
            MemberOutput::Decide(question) => question.run,
            _ => return false,
        };
        let run = self.parts.member.state().run(run);
        run.is_some_and(|run| self.parts.quarantine.contains(run.run_id()))
    }

    /// Blocks for one input, then takes all that have arrived, so that they share the next entry.
    fn wait(&mut self) -> Result<(), DriverError> {
        let patience = self.patience();
        match self.inputs.recv_timeout(patience) {
            Ok(input) => self.take(input)?,
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => self.stopping = true,
        }
        self.take_all()
    }

    fn take_all(&mut self) -> Result<(), DriverError> {
        while let Ok(input) = self.inputs.try_recv() {
            self.take(input)?;
        }
        Ok(())
    }

    fn patience(&mut self) -> Duration {
        let now = clock::boot();
        let (links, member) = (self.parts.links.wakes_at(), self.parts.member.wakes_at(now));
        let until = links.into_iter().fold(member, BootTime::min);
        let patience = Duration::from_micros(until.0.saturating_sub(now.0));
        if self.watchers.remind() { patience.min(REMIND_AFTER) } else { patience }
    }

    fn take(&mut self, input: DriverInput) -> Result<(), DriverError> {
        let Parts { member, snapshots, .. } = &mut self.parts;
        match input {
            DriverInput::Propose(proposals) => {
                proposals.into_iter().for_each(|it| member.propose(it.command, it.answer));
            }
            DriverInput::Read(look) => member.read(look),
            DriverInput::Freeze(take) => take(member.freeze()),
            DriverInput::CopyRun(run, take) => take(member.copy_of_run(&run)),
            DriverInput::Watch(interest, events, alive) => {
                // The stream of an ended run ends at once: no event would ever close it.
                let is_live = |run| {
                    let run = member.state().run(run);
                    run.is_some_and(|view| view.status() == RunStatus::Running)
                };
                if !matches!(interest, Interest::Run(run) if !is_live(run)) {
                    self.watchers.add(interest, events, alive);
                }
            }
            DriverInput::Persisted(token) => member.persisted(clock::now(), token),
            DriverInput::Snapshotted(snapshotted) => {
                let (meta, bytes) = snapshots.ended(snapshotted);
                member.snapshot_saved(meta, bytes);
            }
            DriverInput::Stop => {
                tracing::debug!("the driver is asked to stop");
                self.stopping = true;
            }
            DriverInput::Broken(why) => return Err(DriverError::Disk(why)),
            DriverInput::Peer(input) => hear(member, input),
            DriverInput::CleanLog => member.clean_log(),
            DriverInput::Wake => {}
        }
        Ok(())
    }

    fn perform(&mut self, output: MemberOutput<Sender<Reply>, Look>) -> Result<(), DriverError> {
        let Parts { member, disk, snapshots, archiver, decider, links, .. } = &mut self.parts;
        match output {
            MemberOutput::Persist(persist) => {
                tracing::debug!(token = ?persist.token, "a write goes to the disk");
                disk.persist(persist);
            }
            MemberOutput::Applied(entry) => {
                let effects = member.effects().len();
                tracing::debug!(index = %entry.position.index, effects, "an entry is applied");
                for effect in member.effects() {
                    if let Effect::Event(event) = effect {
                        self.watchers.tell(event);
                        self.tally.count(event);
                    }
                }
            }
            MemberOutput::Reply { ticket, reply } => reply_to(&ticket, reply),
            MemberOutput::Look(look) => look(member.state(), &|| member.begun()),
            MemberOutput::LocalWorkerReady { stream, session } => {
                tracing::debug!(stream = stream.0, session = session.0, "its worker is ready");
                links.born_ready(stream, session);
            }
            MemberOutput::ToWorker { stream, message } => {
                let (number, what) = (message.number, message.message.name());
                tracing::debug!(stream = stream.0, number, what, "to a worker");
                links.send(stream, message);
            }
            MemberOutput::CloseWorker { stream, why } => {
                tracing::info!(stream = stream.0, ?why, "a worker's stream is closed");
                links.close(stream);
            }
            MemberOutput::PollWorkers => {
                links.exchange(&mut self.arrived).map_err(DriverError::Links)?;
                for (stream, what) in self.arrived.drain(..) {
                    tracing::debug!(stream = stream.0, what = what.name(), "from a worker");
                    member.from_stream(stream, what);
                }
            }
            MemberOutput::SnapshotDue(meta) => {
                tracing::debug!(index = %meta.index, "a snapshot begins");
                snapshots.begin(member.freeze(), meta);
            }
            MemberOutput::TruncateBefore(index) => disk.truncate_before(index),
            MemberOutput::Halt(why) => return Err(DriverError::Halted(why)),
            MemberOutput::Archive { run } => {
                if let Some(archiver) = archiver {
                    archiver.archive(run);
                }
            }
            MemberOutput::Decide(question) => {
                decider.decide(question).map_err(DriverError::Thread)?;
            }
            MemberOutput::Standing(standing) => {
                tracing::debug!(?standing, "a new standing");
                if standing.role != Role::Leader {
                    links.close_all();
                }
            }
            MemberOutput::ToPeer(message) => self.send(message),
            MemberOutput::Installed(meta) => {
                tracing::info!(index = %meta.index, "the state is that of the leader's snapshot");
                self.watchers.skip();
            }
            MemberOutput::Refused(why) => tracing::warn!("{why}"),
        }
        Ok(())
    }

    /// Sends a message to another member. A coordinator that is alone has nobody to send to.
    fn send(&mut self, message: Outgoing) {
        if let Some(peers) = &mut self.parts.peers {
            peers.send(message);
        }
    }
}

/// Passes a peer event to the member.
fn hear(member: &mut DriverMember, input: PeerInput) {
    match input {
        PeerInput::Message(from, bytes) => member.from_peer(from, &bytes),
        PeerInput::Snapshot(received) => {
            let ReceivedSnapshot { from, announcement, meta, state } = *received;
            member.snapshot_from_peer(from, &announcement, meta, state);
        }
        PeerInput::Unreachable(peer) => member.report_unreachable(peer),
        PeerInput::SnapshotSent(peer, is_durable) => member.report_snapshot(peer, is_durable),
        PeerInput::Change(change, answer) => {
            // The client may have gone away.
            let _ = answer.send(member.change(change));
        }
        PeerInput::Transfer(to) => member.transfer(to),
        PeerInput::Differs(index) => member.differs(index),
    }
}

fn reply_to(answer: &Sender<Reply>, reply: Reply) {
    // The client may have gone away.
    let _ = answer.send(reply);
}
