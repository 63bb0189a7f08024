//! The order in which a member does its work.

use dagmar_common::ids::StreamNo;
use dagmar_common::time::Now;
use dagmar_coordinator_core::command::WorkerHello;
use dagmar_coordinator_core::effect::{Refusal, Reply};
use dagmar_coordinator_core::leader::LeaderOutput;
use dagmar_coordinator_core::ruleset::Ruleset;
use dagmar_coordinator_core::stored;
use dagmar_replica::gate::Disk;
use dagmar_replica::{Persist, ProposeError, Role, SnapshotMeta, Standing};

use crate::intake::{Cut, Proposal};
use crate::leading::{Leading, Next};
use crate::member::Member;
use crate::output::{Halt, MemberOutput};
use crate::reading::Reader;

/// Events since the replica was last asked for work.
#[derive(Clone, Copy, Debug, Default)]
pub struct Turn {
    /// Whether the sessions have seen the current time.
    has_looked: bool,
    /// Whether worker messages were fetched since something was last sent to workers.
    has_heard: bool,
}

impl<T, L> Member<T, L> {
    /// Returns the next action for the shell; None when the member waits for an input or for its
    /// [time](Self::wakes_at). Perform each action before asking for the next.
    pub fn next_output(&mut self, now: Now) -> Option<MemberOutput<T, L>> {
        self.now = now;
        loop {
            if let Some(output) = self.outputs.pop_front() {
                return Some(output);
            }
            if self.has_halted || !self.step() {
                self.turn = Turn::default();
                return None;
            }
        }
    }

    /// Does the first of these steps that has something to do. All work from one answer of the
    /// replica is finished before the next entry is formed, and so are the sessions' messages: a
    /// worker in this process answers within the turn, and its outcomes stand in that entry.
    fn step(&mut self) -> bool {
        self.hand_out_effects()
            || self.apply()
            || self.install()
            || self.release()
            || self.tick()
            || self.refuse()
            || self.begin()
            || self.drive_sessions()
            || self.fetch_worker_messages()
            || self.work()
            || self.stand_for_election()
            || self.save()
    }

    /// Answers the reads whose index is applied.
    fn release(&mut self) -> bool {
        let any = !self.reads.is_empty();
        for read in std::mem::take(&mut self.reads) {
            match self.reading.released(read) {
                Some((Reader::Look(ticket), _)) => {
                    self.outputs.push_back(MemberOutput::Look(ticket))
                }
                Some((Reader::Round(round), index)) => {
                    if let Some(leading) = &mut self.leading {
                        leading.confirmed(round, index);
                    }
                }
                None => {}
            }
        }
        any
    }

    /// Ticks at most once per call: time that passed during a pause is not made up for.
    fn tick(&mut self) -> bool {
        if self.now.boot < self.next_tick {
            return false;
        }
        self.next_tick = self.now.boot + self.tick;
        match self.gate.tick() {
            Disk::Fine => self.replica.tick(),
            // Stay silent, so that the others elect a replica whose disk makes progress.
            Disk::Slow => {}
            Disk::Hung => self.halt(Halt::Hung),
        }
        self.reading.ask_again(&mut self.replica);
        true
    }

    /// Refuses all waiting commands where another replica leads.
    fn refuse(&mut self) -> bool {
        let another = matches!(self.standing.role, Role::Follower { leader: Some(_) });
        if !another || self.intake.is_empty() {
            return false;
        }
        self.refuse_all();
        true
    }

    fn refuse_all(&mut self) {
        let refused: Vec<_> = self.intake.refuse().map(Some).collect();
        self.drop_all(refused);
    }

    /// Begins a leadership with `LeaderUp`, once everything before its term is applied.
    fn begin(&mut self) -> bool {
        let Some(leading) = &mut self.leading else { return false };
        if !leading.may_begin(self.place.index) {
            return false;
        }
        let local_worker = self.local_worker.as_mut().map(|worker| {
            self.streams_given += 1;
            // The attempts left by an earlier process are reported once.
            let held = std::mem::take(&mut worker.held);
            (StreamNo(self.streams_given), WorkerHello { held, ..worker.clone() })
        });
        // Rules never go back: all members know those of the log.
        let ruleset = Ruleset::at(self.levels.common.max(self.state.level()));
        let place = (self.state.log_time(), ruleset);
        let (first, ready) = leading.begin(self.now.boot, place, local_worker);
        self.intake.put_first(first);
        let ready = ready.map(|(stream, session)| MemberOutput::BornReady { stream, session });
        self.outputs.extend(ready);
        true
    }

    /// Feeds worker messages and timers to the leader's sessions.
    fn drive_sessions(&mut self) -> bool {
        let Some(leading) = self.leading.as_mut().filter(|leading| leading.has_begun()) else {
            return false;
        };
        let looks = !self.turn.has_looked && leading.is_due(self.now.boot);
        if !looks && !leading.has_inputs() {
            return false;
        }
        leading.turn(self.now.boot, &self.state);
        self.turn = Turn { has_looked: true, has_heard: false };
        self.route_session_outputs();
        true
    }

    /// Routes what the sessions ask for to the intake, the shell or the replica.
    pub(crate) fn route_session_outputs(&mut self) {
        let Some(leading) = &mut self.leading else { return };
        for output in leading.outputs.drain(..) {
            match output {
                LeaderOutput::Propose(command) => {
                    self.intake.put(Proposal { command, ticket: None });
                }
                LeaderOutput::Send { stream, message } => {
                    self.outputs.push_back(MemberOutput::ToWorker { stream, message });
                }
                LeaderOutput::CloseStream { stream, why } => {
                    self.outputs.push_back(MemberOutput::CloseWorker { stream, why });
                }
                LeaderOutput::Confirm { round } => {
                    self.reading.ask(&mut self.replica, Reader::Round(round));
                }
            }
        }
    }

    fn fetch_worker_messages(&mut self) -> bool {
        let leads = self.leading.as_ref().is_some_and(Leading::has_begun);
        if !leads || self.turn.has_heard {
            return false;
        }
        self.turn.has_heard = true;
        self.outputs.push_back(MemberOutput::Hear);
        true
    }

    /// Proposes the next entry and takes the replica's work. The next write starts before the
    /// entries of the last one are applied, so that disk and state machine work in parallel.
    fn work(&mut self) -> bool {
        self.propose_next();
        let Some(work) = self.replica.ready() else {
            if !self.writing {
                // Consensus has put every snapshot that it wants into a write.
                self.received_snapshots.clear();
            }
            return false;
        };
        self.turn = Turn::default();
        if let Some(standing) = work.standing {
            self.change_standing(standing);
        }
        self.outputs.extend(work.send.into_iter().map(MemberOutput::ToPeer));
        if let Some(persist) = work.persist {
            self.write(persist);
        }
        self.committed.extend(work.committed);
        self.reads.extend(work.reads);
        true
    }

    /// Proposes the waiting commands as one entry, if no write is under way. While the agenda is
    /// long and no task is leased, several agenda turns share the write, as many as are applied
    /// while one is written. With leased tasks there is one turn: an outcome would have to wait for
    /// all.
    fn propose_next(&mut self) {
        if self.is_held_up() {
            return;
        }
        self.refuse_newer();
        let mut turns = if self.state.has_leases() { 1 } else { self.pace.turns() };
        while self.propose_one() && self.state.has_agenda() && turns > 1 {
            turns -= 1;
        }
    }

    /// Whether proposals wait for something other than the time.
    pub(crate) fn is_held_up(&self) -> bool {
        self.writing || self.is_full || self.replica.hands_over()
    }

    /// Refuses the waiting commands that a member of a lower level does not know.
    fn refuse_newer(&mut self) {
        let leading = self.leading.as_ref().filter(|leading| leading.has_begun());
        if let Some(level) = leading.map(Leading::level).filter(|level| *level < self.levels.own) {
            let refused = self.intake.take_newer(level).into_iter();
            self.outputs.extend(refused.map(|ticket| {
                let reply = Reply::Refused(Refusal::OldReplicas);
                MemberOutput::Reply { ticket, reply }
            }));
        }
    }

    fn propose_one(&mut self) -> bool {
        let Some(leading) = &mut self.leading else { return false };
        let Some(Next { batch, tickets }) = leading.next(self.now, &self.state, &mut self.intake)
        else {
            return false;
        };
        let mut bytes = Vec::new();
        stored::encode_batch_at(leading.level(), &batch, &mut bytes);
        match self.replica.propose(bytes) {
            Ok(proposed) => {
                // The entry reaches the disk with the replica's next work, which is taken right
                // after this.
                self.writing = true;
                self.waiters.wait(proposed, tickets);
                true
            }
            Err(ProposeError::Full) => {
                self.is_full = true;
                self.intake.put_back(Cut { commands: batch.commands, tickets });
                false
            }
            // The leadership is lost; the replica's next work says so and ends the sessions.
            Err(ProposeError::NotLeader { .. }) => {
                self.drop_all(tickets);
                false
            }
        }
    }

    fn write(&mut self, persist: Persist) {
        self.writing = true;
        self.gate.started();
        self.pace.writes(self.now.boot);
        if let Some(meta) = &persist.snapshot {
            let place = self.received_snapshots.iter().position(|received| received.meta == *meta);
            self.installing = place.map(|place| self.received_snapshots.swap_remove(place));
            assert!(self.installing.is_some(), "a snapshot that was not received: {}", meta.index);
        }
        self.outputs.push_back(MemberOutput::Persist(persist));
    }

    fn change_standing(&mut self, standing: Standing) {
        if std::mem::replace(&mut self.standing, standing) == standing {
            return;
        }
        let leads = standing.role == Role::Leader;
        let mark = self.replica.status().last;
        self.leading = leads.then(|| Leading::new(standing.term, mark, self.lost_after));
        if let Some(leading) = &mut self.leading {
            self.intake.commands().for_each(|command| leading.is_proposed(command));
        }
        self.is_full = false;
        self.reading.forget_rounds();
        self.outputs.push_back(MemberOutput::Standing(standing));
        for (_, tickets) in self.waiters.abandon() {
            self.drop_all(tickets);
        }
        if leads {
            self.reading.ask_again(&mut self.replica);
        } else {
            self.refuse_all();
        }
    }

    /// Campaigns before anything reaches the disk, so that the first write of a single replica
    /// holds its vote, its empty first entry and its first commands.
    fn stand_for_election(&mut self) -> bool {
        if !std::mem::take(&mut self.campaigns) {
            return false;
        }
        self.replica.campaign();
        self.change_standing(self.replica.standing());
        true
    }

    fn save(&mut self) -> bool {
        if !self.snapshots.begin() {
            return false;
        }
        let (index, term) = (self.place.index, self.place.term);
        let meta = SnapshotMeta { index, term, membership: self.membership.clone() };
        self.outputs.push_back(MemberOutput::SnapshotDue(meta));
        true
    }
}
