//! The order in which a member does its work.
//!
//! The driver (the daemon or the simulator) calls `next_output` in a loop. `step` is a list of
//! priorities: after any step has done something, it starts again from the top. So committed
//! entries are applied and answered before new ones are proposed.

use dagmar_scheduler::command::WorkerHello;
use dagmar_state_machine::leader::LeaderOutput;
use dagmar_state_machine::stored;
use dagmar_state_types::reply::{Refusal, Reply};
use dagmar_state_types::ruleset::Ruleset;
use dagmar_types::ids::StreamNo;
use dagmar_types::time::Now;

use crate::member::leadership::{Leadership, NextEntry};
use crate::member::output::{HaltReason, MemberOutput};
use crate::member::pending_reads::ReadOrigin;
use crate::member::queue::{Proposal, QueuedBatch};
use crate::member::state::Member;
use crate::replica::disk_watchdog::DiskHealth;
use crate::replica::{PersistRequest, ProposeError, RaftRole, RoleState, SnapshotMeta};

/// Marks the steps that would otherwise always have work, so that `step` gets past them. It is reset
/// when the replica returns work, and when the member becomes idle.
#[derive(Clone, Copy, Debug, Default)]
pub struct Turn {
    /// Whether the sessions have seen the current time.
    timers_checked: bool,
    /// Whether worker messages were fetched since the sessions last ran.
    workers_polled: bool,
}

impl<Ticket, Reader> Member<Ticket, Reader> {
    /// Returns the next action for the driver; None when the member waits for an input or for its
    /// [time](Self::next_wakeup). Perform each action before asking for the next.
    pub fn next_output(&mut self, now: Now) -> Option<MemberOutput<Ticket, Reader>> {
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

    /// Performs the first of these steps that has work. The replica's work and the sessions'
    /// messages are finished before the next entry is formed: an in-process worker responds within
    /// the turn, so its outcomes are included in that entry.
    fn step(&mut self) -> bool {
        self.dispatch_effects()
            || self.apply_next()
            || self.install_snapshot()
            || self.release_reads()
            || self.tick()
            || self.refuse_if_follower()
            || self.start_leadership()
            || self.drive_sessions()
            || self.fetch_worker_messages()
            || self.process_ready()
            || self.start_campaign()
            || self.request_snapshot()
    }

    /// Answers the reads whose index is applied.
    fn release_reads(&mut self) -> bool {
        let has_reads = !self.completed_reads.is_empty();
        for read in std::mem::take(&mut self.completed_reads) {
            match self.pending_reads.complete(read) {
                Some((ReadOrigin::Client(ticket), _)) => {
                    self.outputs.push_back(MemberOutput::ReadReady(ticket))
                }
                Some((ReadOrigin::QuorumRound(round), index)) => {
                    if let Some(leadership) = &mut self.leadership {
                        leadership.on_confirmed(round, index);
                    }
                }
                None => {}
            }
        }
        has_reads
    }

    /// Ticks at most once per call: ticks missed during a pause are skipped.
    fn tick(&mut self) -> bool {
        if self.now.boot < self.next_tick {
            return false;
        }
        self.next_tick = self.now.boot + self.tick_interval;
        match self.disk_watchdog.tick() {
            DiskHealth::Healthy => self.replica.tick(),
            // Stay silent, so that the others elect a replica whose disk makes progress.
            DiskHealth::Slow => {}
            DiskHealth::Hung => self.halt(HaltReason::DiskHung),
        }
        self.pending_reads.retry_dropped(&mut self.replica);
        true
    }

    /// Rejects all queued commands if another replica leads.
    fn refuse_if_follower(&mut self) -> bool {
        // While no leader is known, commands stay queued: this replica may win the election.
        let has_other_leader =
            matches!(self.role_state.role, RaftRole::Follower { leader: Some(_) });
        if !has_other_leader || self.queue.is_empty() {
            return false;
        }
        self.refuse_all();
        true
    }

    fn refuse_all(&mut self) {
        let refused: Vec<_> = self.queue.drain_tickets().map(Some).collect();
        self.reply_dropped(refused);
    }

    /// Starts a leadership with `LeaderUp`, once everything before its term is applied.
    fn start_leadership(&mut self) -> bool {
        let Some(leadership) = &mut self.leadership else {
            return false;
        };
        if !leadership.can_start(self.last_applied.index) {
            return false;
        }

        let mut local_worker = None;
        if let Some(worker) = &mut self.local_worker {
            self.local_stream_count += 1;
            // `held` has the attempts that an earlier process left. Only the first hello lists them.
            let held = std::mem::take(&mut worker.held);
            let hello = WorkerHello {
                held,
                ..worker.clone()
            };
            local_worker = Some((StreamNo(self.local_stream_count), hello));
        }

        // The level never decreases: all members support the level of the log.
        let mut ruleset = Ruleset::at_level(self.levels.common.max(self.state.level()))
            .with_state_limit(self.state_limit);
        ruleset.alerts_operator = self.alerts_operator;

        let start = leadership.start(self.now.boot, self.state.log_time(), ruleset, local_worker);
        self.queue.push_front_all(start.commands);
        if let Some((stream, session)) = start.local_session {
            self.outputs
                .push_back(MemberOutput::LocalWorkerReady { stream, session });
        }
        true
    }

    /// Feeds worker messages and timers to the leader's sessions.
    fn drive_sessions(&mut self) -> bool {
        let Some(leadership) = self
            .leadership
            .as_mut()
            .filter(|leadership| leadership.has_started())
        else {
            return false;
        };

        let timers_due = !self.turn.timers_checked && leadership.is_due(self.now.boot);
        if !timers_due && !leadership.has_inputs() {
            return false;
        }
        leadership.turn(self.now.boot, &self.state);
        self.turn = Turn {
            timers_checked: true,
            workers_polled: false,
        };
        self.route_session_outputs();
        true
    }

    /// Routes the outputs of the sessions to the queue, the driver or the replica.
    pub(crate) fn route_session_outputs(&mut self) {
        let Some(leadership) = &mut self.leadership else {
            return;
        };
        for output in leadership.outputs.drain(..) {
            match output {
                LeaderOutput::Propose(command) => {
                    self.queue.push(Proposal {
                        command,
                        ticket: None,
                    });
                }
                LeaderOutput::Send { stream, message } => {
                    self.outputs
                        .push_back(MemberOutput::ToWorker { stream, message });
                }
                LeaderOutput::CloseStream { stream, reason } => {
                    self.outputs
                        .push_back(MemberOutput::CloseWorker { stream, reason });
                }
                LeaderOutput::Confirm { round } => {
                    self.pending_reads
                        .request(&mut self.replica, ReadOrigin::QuorumRound(round));
                }
            }
        }
    }

    fn fetch_worker_messages(&mut self) -> bool {
        let is_leader = self
            .leadership
            .as_ref()
            .is_some_and(Leadership::has_started);
        if !is_leader || self.turn.workers_polled {
            return false;
        }
        self.turn.workers_polled = true;
        self.outputs.push_back(MemberOutput::PollWorkers);
        true
    }

    /// Proposes the next entry and takes the replica's work. The next write starts before the
    /// entries of the last one are applied, so that disk and state machine work in parallel.
    fn process_ready(&mut self) -> bool {
        self.propose_next();
        let Some(work) = self.replica.ready() else {
            if !self.is_writing {
                // Raft is idle, so it would have put an accepted snapshot into a write by now. It
                // has ignored those that are left.
                self.received_snapshots.clear();
            }
            return false;
        };

        self.turn = Turn::default();
        if let Some(role_state) = work.role_state {
            self.change_role(role_state);
        }
        self.outputs
            .extend(work.messages.into_iter().map(MemberOutput::ToPeer));
        if let Some(persist) = work.persist {
            self.start_write(persist);
        }

        self.committed.extend(work.committed);
        self.completed_reads.extend(work.reads);
        true
    }

    /// Proposes the queued commands as one entry, unless proposals are blocked.
    ///
    /// While the state machine has work that it spreads over several entries, further entries share
    /// the same write, to speed it up. That is not done while a task is leased, because the outcome
    /// of the task would have to wait for all of those entries.
    fn propose_next(&mut self) {
        if self.are_proposals_blocked() {
            return;
        }
        self.refuse_unsupported();
        let entries_max = if self.state.has_leases() {
            1
        } else {
            self.latency.turns_per_write()
        };
        for _ in 0..entries_max {
            let was_proposed = self.propose_one();
            if !was_proposed || !self.state.has_agenda() {
                break;
            }
        }
    }

    pub(crate) fn are_proposals_blocked(&self) -> bool {
        self.is_writing || self.is_log_full || self.replica.is_transferring_leadership()
    }

    /// Rejects queued commands that a member at a lower level does not support.
    fn refuse_unsupported(&mut self) {
        let Some(leadership) = &self.leadership else {
            return;
        };
        if !leadership.has_started() || leadership.level() >= self.levels.own {
            return;
        }
        for ticket in self.queue.remove_unsupported(leadership.level()) {
            let reply = Reply::Refused(Refusal::UnsupportedByReplicas);
            self.outputs
                .push_back(MemberOutput::Reply { ticket, reply });
        }
    }

    /// Returns whether an entry was added to the log.
    fn propose_one(&mut self) -> bool {
        let Some(leadership) = &mut self.leadership else {
            return false;
        };
        let Some(NextEntry { batch, tickets }) =
            leadership.next_entry(self.now, &self.state, &mut self.queue)
        else {
            return false;
        };

        let mut bytes = Vec::new();
        stored::encode_batch_at(leadership.level(), &batch, &mut bytes);
        match self.replica.propose(bytes) {
            Ok(proposed) => {
                // The entry reaches the disk with the replica's next work, which is taken right
                // after this.
                self.is_writing = true;
                self.waiters.insert(proposed, tickets);
                true
            }
            Err(ProposeError::Full) => {
                self.is_log_full = true;
                self.queue.requeue(QueuedBatch {
                    commands: batch.commands,
                    tickets,
                });
                false
            }
            // Leadership is lost; the replica's next work reports that and ends the sessions.
            Err(ProposeError::NotLeader { .. }) => {
                self.reply_dropped(tickets);
                false
            }
        }
    }

    fn start_write(&mut self, persist: PersistRequest) {
        self.is_writing = true;
        self.disk_watchdog.on_write_started();
        self.latency.on_write_started(self.now.boot);
        if let Some(meta) = &persist.snapshot {
            let position = self
                .received_snapshots
                .iter()
                .position(|received| received.meta == *meta);
            self.snapshot_in_write =
                position.map(|index| self.received_snapshots.swap_remove(index));
            assert!(
                self.snapshot_in_write.is_some(),
                "a snapshot that was not received: {}",
                meta.index
            );
        }
        self.outputs.push_back(MemberOutput::Persist(persist));
    }

    fn change_role(&mut self, role_state: RoleState) {
        if self.role_state == role_state {
            return;
        }
        self.role_state = role_state;
        let is_leader = role_state.role == RaftRole::Leader;
        // On winning, Raft has appended the term's empty entry, so that is the last one.
        let first_index = self.replica.status().last;
        self.leadership =
            is_leader.then(|| Leadership::new(role_state.term, first_index, self.lost_after));
        if let Some(leadership) = &mut self.leadership {
            // These were queued before there was a leadership to track them.
            for command in self.queue.commands() {
                leadership.track_proposal(command);
            }
        }

        self.is_log_full = false;
        self.pending_reads.drop_quorum_rounds();
        self.outputs
            .push_back(MemberOutput::RoleChanged(role_state));
        for (_, tickets) in self.waiters.abandon() {
            self.reply_dropped(tickets);
        }

        if is_leader {
            self.pending_reads.retry_dropped(&mut self.replica);
        } else {
            self.refuse_all();
        }
    }

    /// Campaigns before anything reaches the disk, so that the first write of a single replica
    /// holds its vote, its empty first entry and its first commands.
    fn start_campaign(&mut self) -> bool {
        if !std::mem::take(&mut self.should_campaign) {
            return false;
        }
        self.replica.campaign();
        self.change_role(self.replica.role_state());
        true
    }

    fn request_snapshot(&mut self) -> bool {
        if !self.compaction.start_if_due() {
            return false;
        }
        let index = self.last_applied.index;
        let term = self.last_applied.term;
        let meta = SnapshotMeta {
            index,
            term,
            membership: self.membership.clone(),
        };
        self.outputs.push_back(MemberOutput::SnapshotDue(meta));
        true
    }
}
