//! The process of one replica: the same member that the real driver owns, in a shell that can
//! crash.

use dagmar_common::ids::{ReplicaId, RunNo, WorkerNo};
use dagmar_common::large;
use dagmar_common::level::{LEVEL, TEST_LEVEL};
use dagmar_common::time::{BootTime, Now, Span};
use dagmar_compiler::Conditions;
use dagmar_coordinator::background::evaluator;
use dagmar_coordinator_core::State;
use dagmar_coordinator_core::command::Command;
use dagmar_coordinator_core::effect::Effect;
use dagmar_coordinator_core::leader::Leader;
use dagmar_coordinator_core::stored::{self, Frozen};
use dagmar_member::{AppliedEntry, Halt, Levels, Member, MemberConfig, MemberOutput};
use dagmar_replica::{
    ChangeError, Membership, MembershipChange, Outgoing, Persist, Proposed, ReplicaConfig, Role,
    SnapshotMeta, Standing,
};

use super::air::SimEnvironment;
use super::clients::{Look, Ticket, saw};
use super::fuse::{Crashed, Point};
use super::machine::Machine;
use super::network::{Answer, Asked, Life, NetworkMessage, Place};
use super::witness::check;
use crate::disk::{Chunks, Crash, Progress};
use crate::judge::Judge;
use crate::manners::LeaderChecker;

/// A worker that is silent for this long is declared lost.
pub const LOST_AFTER: Span = Span::from_secs(60);
/// Far more outputs than any one input causes; the disk responds only between turns.
const OUTPUTS_MAX: u32 = 100_000;

type Wanted = MemberOutput<Ticket, (Ticket, Look)>;

pub struct Host {
    member: Member<Ticket, (Ticket, Look)>,
    pub life: Life,
    /// True once this leader's first entry is applied.
    is_up: bool,
    /// CPU time used in this turn.
    busy: Span,
    /// Runs whose record is being written to the archive.
    archiving: Vec<(BootTime, RunNo)>,
    /// A snapshot that is being written to this disk, and the message that carried it.
    receiving: Option<(Life, Vec<u8>)>,
    /// Checks this replica's behaviour as a leader.
    manners: LeaderChecker,
}

impl Host {
    /// Starts a process from the contents of the disk. A single replica campaigns immediately.
    pub fn start(life: Life, here: &mut Machine, air: &mut SimEnvironment) -> Host {
        let (recovered, chunks) = here.disk.recover();
        let (base, last) = (recovered.base.index, recovered.last_index());
        air.witness.recovered(here.applied, last);
        air.note(|| format!("n{} starts from snapshot {base} and log {last}", life.node));
        let state = chunks.map_or_else(State::new, |chunks| restore(&chunks));
        if life.number > 1 {
            air.levels[here.place] = TEST_LEVEL;
        }
        let seed = air.random.next();
        let config = MemberConfig {
            replica: ReplicaConfig { id: life.replica, seed, boot_nonce: life.number },
            elect_after: here.elect_after,
            lost_after: Some(LOST_AFTER),
            local_worker: here.inner.as_ref().map(|inner| inner.introduction(LOST_AFTER)),
            snapshots: here.snapshots,
        };
        let member = Member::new(config, recovered, state, here.clock.read(air.now));
        let mut member = member.expect("a durable log holds together");
        if here.is_alone {
            member.campaign();
        }
        Host {
            member,
            life,
            is_up: false,
            busy: Span(0),
            archiving: Vec::new(),
            receiving: None,
            manners: LeaderChecker::default(),
        }
    }

    pub fn state(&self) -> &State {
        self.member.state()
    }

    pub fn freeze(&mut self) -> Frozen {
        self.member.freeze()
    }

    pub fn applied_to(&self) -> dagmar_common::ids::LogIndex {
        self.member.applied_to()
    }

    pub fn leads(&self) -> bool {
        self.member.leads()
    }

    /// True if this replica leads and has applied its first entry.
    pub fn is_up(&self) -> bool {
        self.leads() && self.is_up
    }

    pub fn membership(&self) -> &Membership {
        self.member.membership()
    }

    pub fn change(&mut self, change: MembershipChange) -> Result<Proposed, ChangeError> {
        self.member.change(change)
    }

    pub fn transfer(&mut self, to: ReplicaId) {
        self.member.transfer(to);
    }

    /// Proposes a command without waiting for the answer.
    pub fn propose(&mut self, command: Command) {
        self.member.propose(command, None);
    }

    /// The next wake-up, in global time.
    pub fn wakes_at(&self, here: &Machine, now: BootTime) -> BootTime {
        let member = here.clock.world(self.member.wakes_at(here.clock.boot(now)));
        self.archiving.iter().map(|(due, _)| *due).fold(member, BootTime::min)
    }

    /// Handles a message from outside.
    pub fn hears(&mut self, payload: NetworkMessage, here: &mut Machine, air: &mut SimEnvironment) {
        match payload {
            NetworkMessage::Peer { from, bytes, .. } => self.member.from_peer(from.replica, &bytes),
            NetworkMessage::Snapshot { from, bytes, meta, chunks, .. } => {
                match here.disk.receive(meta, chunks, air.now, &mut air.random) {
                    true => self.receiving = Some((from, bytes)),
                    false => self.report(from, false, air),
                }
            }
            NetworkMessage::Reported { to, about, durable } if to == self.life => {
                self.member.report_snapshot(about, durable);
            }
            NetworkMessage::Unreachable { to, about } if to == self.life => {
                self.member.report_unreachable(about);
            }
            NetworkMessage::Asked { ticket, what } => self.asked(ticket, what, air),
            NetworkMessage::Reported { .. }
            | NetworkMessage::Unreachable { .. }
            | NetworkMessage::Answered { .. } => {}
        }
    }

    fn report(&self, to: Life, durable: bool, air: &mut SimEnvironment) {
        let payload = NetworkMessage::Reported { to, about: self.life.replica, durable };
        air.send(Place::Node(self.life.node), Place::Node(to.node), payload);
    }

    /// Handles a request. A follower redirects to the leader if it knows one, or sometimes lets the
    /// log reject the request.
    fn asked(&mut self, ticket: Ticket, what: Asked, air: &mut SimEnvironment) {
        let Standing { role, .. } = self.member.standing();
        match (what, role) {
            (Asked::Look(look), _) => self.member.read((ticket, look)),
            (Asked::Command(_), Role::Follower { leader: Some(leader) })
                if air.random.chance(3, 4) =>
            {
                self.tell(ticket, Answer::NotHere(Some(leader)), air);
            }
            (Asked::Command(command), _) => self.member.propose(*command, Some(ticket)),
        }
    }

    fn tell(&self, ticket: Ticket, answer: Answer, air: &mut SimEnvironment) {
        let payload = NetworkMessage::Answered { ticket, answer };
        air.send(Place::Node(self.life.node), Place::Client(ticket.client), payload);
    }

    /// Handles the progress of the disk.
    pub fn disk(&mut self, here: &mut Machine, air: &mut SimEnvironment) -> Result<(), Crashed> {
        while let Some(progress) = here.disk.step(air.now, &mut air.random) {
            match progress {
                Progress::Passed(moment) => here.fuse.passes(Point::OnDisk(moment))?,
                Progress::Persisted(token) => self.member.persisted(self.clocks(here, air), token),
                Progress::Saved(meta, bytes) => self.member.snapshot_saved(meta, bytes),
                Progress::Received(meta, chunks) => {
                    here.fuse.passes(Point::BeforeInstall)?;
                    self.received(meta, &chunks, air);
                }
            }
        }
        Ok(())
    }

    fn received(&mut self, meta: SnapshotMeta, chunks: &Chunks, air: &mut SimEnvironment) {
        let Some((from, bytes)) = self.receiving.take() else { return };
        self.member.snapshot_from_peer(from.replica, &bytes, meta, restore(chunks));
        self.report(from, true, air);
    }

    fn clocks(&self, here: &Machine, air: &SimEnvironment) -> Now {
        here.clock.read(air.now + self.busy)
    }

    /// Executes all outputs of the member that are due now.
    pub fn turn(&mut self, here: &mut Machine, air: &mut SimEnvironment) -> Result<(), Crashed> {
        self.busy = Span(0);
        let common = air.levels.iter().copied().min().unwrap_or(TEST_LEVEL);
        self.member.knows(Levels { own: air.levels[here.place], common });
        self.write_records(air);
        self.looks();
        for _ in 0..OUTPUTS_MAX {
            let now = self.clocks(here, air);
            let Some(output) = self.member.next_output(now) else {
                self.manners.turned(self.member.state());
                here.paused_until = here.paused_until.max(air.now + self.busy);
                return Ok(());
            };
            self.perform(output, here, air)?;
        }
        panic!("one input leads to work without end");
    }

    fn perform(
        &mut self,
        output: Wanted,
        here: &mut Machine,
        air: &mut SimEnvironment,
    ) -> Result<(), Crashed> {
        let passes = |here: &mut Machine, point| here.fuse.passes(point);
        match output {
            MemberOutput::Standing(standing) => self.stands(standing, here, air),
            MemberOutput::ToPeer(message) => {
                passes(here, Point::BeforeSend)?;
                self.sends(message, here, air);
            }
            MemberOutput::Persist(persist) => {
                passes(here, Point::BeforeWrite)?;
                self.writes(&persist);
                here.disk.persist(persist, air.now, &mut air.random);
            }
            MemberOutput::Applied(entry) => {
                passes(here, Point::BeforeApply)?;
                self.applied(&entry, here, air);
                passes(here, Point::BeforeEffects)?;
            }
            MemberOutput::Reply { ticket, reply } => {
                passes(here, Point::BeforeReply)?;
                self.tell(ticket, Answer::Reply(reply), air);
            }
            MemberOutput::Look((ticket, look)) => {
                passes(here, Point::BeforeLook)?;
                let seen = saw(self.state(), &look);
                self.tell(ticket, Answer::ObservedResult(seen), air);
            }
            output @ (MemberOutput::LocalWorkerReady { .. }
            | MemberOutput::ToWorker { .. }
            | MemberOutput::CloseWorker { .. }) => return self.speak(output, here, air),
            MemberOutput::PollWorkers => {
                self.member.check();
                self.manners.turned(self.member.state());
                self.looks();
                here.inner_turn(air);
                for (stream, what) in here.arrived.drain(..) {
                    self.manners.heard(stream, &what);
                    self.member.from_stream(stream, what);
                }
            }
            MemberOutput::Archive { run } => {
                let takes = Span::from_millis(air.random.pick(&[1, 5, 50, 2_000]));
                self.archiving.push((air.now + takes, run));
            }
            MemberOutput::Decide(question) => {
                // No simulated step writes large values.
                let texts = large::no_catalog();
                let answer = evaluator::answer(&question, &mut Conditions::default(), &texts);
                if let Some(answer) = answer {
                    self.member.propose(answer, None);
                }
            }
            output @ (MemberOutput::SnapshotDue(_)
            | MemberOutput::TruncateBefore(_)
            | MemberOutput::Installed(_)) => {
                return self.keep(output, here, air);
            }
            MemberOutput::Refused(why) => {
                air.note(|| format!("n{} refuses a message: {why}", here.place));
                air.told.refused += 1;
            }
            MemberOutput::Halt(Halt::Hung) => {
                here.hung(air);
                return Err(Crashed(Crash::Process));
            }
            MemberOutput::Halt(why) => panic!("n{}: {why}", here.place),
        }
        Ok(())
    }

    /// Executes outputs about snapshots.
    fn keep(
        &mut self,
        output: Wanted,
        here: &mut Machine,
        air: &mut SimEnvironment,
    ) -> Result<(), Crashed> {
        match output {
            MemberOutput::SnapshotDue(meta) => {
                let chunks = chunks(&self.member.freeze());
                here.disk.save(meta, chunks, air.now, &mut air.random);
            }
            MemberOutput::TruncateBefore(index) => {
                here.fuse.passes(Point::BeforeTruncate)?;
                here.disk.truncate_before(index, air.now, &mut air.random);
            }
            MemberOutput::Installed(meta) => {
                air.note(|| format!("n{} has the snapshot at {}", here.place, meta.index));
                air.told.installs += 1;
                here.applied = here.applied.max(meta.index);
                check(self.member.state());
                here.fuse.passes(Point::Installed)?;
            }
            _ => {}
        }
        Ok(())
    }

    /// A change of role ends all worker streams.
    fn stands(&mut self, standing: Standing, here: &mut Machine, air: &mut SimEnvironment) {
        air.note(|| format!("n{} {standing:?}", here.place));
        air.told.reigns += u64::from(standing.role == Role::Leader);
        self.is_up = false;
        self.manners = LeaderChecker::default();
        here.leaves_all(Span(0), air);
    }

    /// Reports this leader's in-flight proposals to the checker.
    fn looks(&mut self) {
        let Some(leader) = self.member.leader() else { return };
        self.manners.rounds = leader.rounds();
        self.manners.looks(self.member.proposals());
    }

    fn writes(&mut self, persist: &Persist) {
        if !self.leads() {
            return;
        }
        let term = self.member.standing().term;
        for entry in persist.entries.iter().filter(|entry| entry.term == term) {
            if let Ok(batch) = stored::decode_batch(&entry.data) {
                self.manners.writes(entry.index, &batch);
            }
        }
        self.looks();
    }

    /// Executes outputs about workers.
    fn speak(
        &mut self,
        output: Wanted,
        here: &mut Machine,
        air: &mut SimEnvironment,
    ) -> Result<(), Crashed> {
        self.manners.rounds = self.member.leader().map_or((0, 0), Leader::rounds);
        match output {
            MemberOutput::LocalWorkerReady { stream, session } => {
                if let Some(inner) = &here.inner {
                    self.manners.born_ready(stream, inner.id, session);
                }
                here.connected(stream, Some(session), air);
            }
            MemberOutput::ToWorker { stream, message } => {
                self.manners.says(stream, &message.message, self.member.state());
                here.fuse.passes(Point::BeforeMessage)?;
                here.send(stream, message, air);
            }
            MemberOutput::CloseWorker { stream, why } => {
                air.note(|| format!("n{} closes stream {stream}: {why:?}", here.place));
                self.manners.closed(stream);
                air.judge.leader_closed(why);
                air.told.endings += 1;
                here.close(stream, air);
            }
            _ => {}
        }
        Ok(())
    }

    fn sends(&mut self, message: Outgoing, here: &Machine, air: &mut SimEnvironment) {
        let Outgoing { to, bytes, snapshot } = message;
        let from = self.life;
        let place = air.members.iter().position(|one| *one == to);
        let payload = match snapshot {
            None => NetworkMessage::Peer { from, to, bytes },
            Some(meta) => match here.disk.snapshot(&meta) {
                Some(chunks) => NetworkMessage::Snapshot { from, to, bytes, meta, chunks },
                // A newer snapshot has replaced it.
                None => return self.member.report_snapshot(to, false),
            },
        };
        if let Some(place) = place {
            air.send(Place::Node(from.node), Place::Node(place), payload);
        }
    }

    /// The checkers see an entry before any of its effects.
    fn applied(&mut self, entry: &AppliedEntry, here: &mut Machine, air: &mut SimEnvironment) {
        let index = entry.position.index;
        self.busy.0 += here.entry_takes.0;
        here.applied = here.applied.max(index);
        self.is_up |= self.leads()
            && entry.bytes.is_some()
            && entry.position.term == self.member.standing().term;
        self.manners.is_up = self.is_up;
        self.manners.applied(index);
        self.looks();
        if let Some(check) = self.member.checks().back().filter(|check| check.index == index) {
            air.witness.checked(*check);
        }
        let (replies, effects) = (self.member.replies(), self.member.effects());
        if let Some(batch) = air.witness.applied(entry, replies, effects) {
            air.witness.time_is(self.member.state().log_time(), air.now);
            let is_old = self.member.state().level() == LEVEL;
            air.told.for_older += u64::from(is_old && air.levels[here.place] == TEST_LEVEL);
            air.judge.applied(&crate::judge::Entry { batch: &batch, effects });
            for effect in effects {
                if let Effect::Start { worker, fence } = effect
                    && let Some(start) = self.member.state().start_message(*worker, *fence)
                {
                    air.judge.granted(&start);
                    let state = self.member.state();
                    let unhealthy = state.worker(*worker).and_then(|view| view.unhealthy);
                    assert_eq!(unhealthy, None, "worker {worker} is granted a lease");
                    let lease = state.lease(*fence);
                    if !start.task.placement.amounts.is_empty()
                        || lease.is_some_and(|lease| lease.is_alone)
                    {
                        judge_worker(state, *worker, &air.judge);
                    }
                }
            }
            if let Some(bytes) = &entry.bytes {
                air.history.mix(air.now, bytes);
            }
            air.history.note(air.now, || {
                format!("entry {index}: {:?} -> {replies:?} {effects:?}", batch.commands)
            });
        }
        if air.witness.hashes_at(index) {
            check(self.member.state());
            let state = self.member.freeze();
            air.witness.compare(index, &state);
        }
    }

    /// A run may leave the state only after its record is durable in the archive.
    fn write_records(&mut self, air: &mut SimEnvironment) {
        let archiving = std::mem::take(&mut self.archiving);
        let (due, later): (Vec<_>, Vec<_>) =
            archiving.into_iter().partition(|(at, _)| *at <= air.now);
        self.archiving = later;
        for (_, run) in due {
            let Some(view) = self.member.state().run(run) else { continue };
            let id = view.run_id().clone();
            air.promises.record(self.member.state(), run, &air.judge);
            self.member.propose(Command::Archived { run: id }, None);
        }
    }

    /// Replaces the state with one restored from its own snapshot.
    pub fn swap(&mut self) {
        let before = chunks(&self.member.freeze());
        let state = State::restore(&before).expect("a snapshot can be restored");
        check(&state);
        self.member.replace_state(state);
        let again = chunks(&self.member.freeze());
        assert!(before == again, "the restored state writes another snapshot");
    }

    /// Ends the process. The sender of an unfinished snapshot sees the connection break.
    pub fn ends(self, air: &mut SimEnvironment) {
        if let Some((from, _)) = self.receiving {
            self.report(from, false, air);
        }
    }
}

fn restore(chunks: &Chunks) -> State {
    State::restore(chunks.as_slice()).expect("a durable snapshot can be read")
}

/// Encodes a snapshot as on a disk.
pub fn chunks(frozen: &Frozen) -> Vec<Vec<u8>> {
    let mut chunks = Vec::new();
    let written = frozen.write(&mut |chunk| {
        chunks.push(chunk.to_vec());
        Ok(())
    });
    written.expect("memory takes it");
    chunks
}

/// Reports all leases of one worker to the checker.
fn judge_worker(state: &State, worker: WorkerNo, judge: &Judge) {
    let leases = state.leases_of(worker).filter_map(|fence| {
        let is_alone = state.lease(fence)?.is_alone;
        Some((state.start_message(worker, fence)?, is_alone))
    });
    if let Some(view) = state.worker(worker) {
        judge.placed(&view, &leases.collect::<Vec<_>>());
    }
}
