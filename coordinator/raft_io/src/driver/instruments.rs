//! The metrics and log messages of the driver of Raft and the state machine: changes of leader, the
//! latency of commits, and how long steps wait for a worker. The driver calls the `on_…` methods as
//! these events happen.

use std::collections::VecDeque;
use std::time::Instant;

use dagmar_daemon::clock;
use dagmar_raft::replica::{RaftRole, RoleState};
use dagmar_scheduler::query::QueueClock;
use dagmar_state_machine::command::LogPosition;
use dagmar_types::ids::{LogIndex, ReplicaId, Term};
use metrics::{
    Counter, Gauge, Histogram, counter, describe_counter, describe_gauge, describe_histogram,
    gauge, histogram,
};

use super::DriverMember;
use crate::disk::WRITE_SECONDS;
use crate::peers::Roster;

const TERM: &str = "dagmar_raft_term";
const APPLIED_INDEX: &str = "dagmar_raft_applied_index";
const LEADER_CHANGES: &str = "dagmar_raft_leader_changes_total";
const COMMIT_SECONDS: &str = "dagmar_raft_commit_duration_seconds";
const QUEUE_WAIT_SECONDS: &str = "dagmar_queue_wait_seconds";

pub struct Instruments {
    pub(crate) queue_clock: QueueClock,
    /// The last leader that this member knew, with its term.
    last_leader: Option<(ReplicaId, Term)>,
    has_leader: bool,
    /// This leader's writes whose entries are not applied yet, oldest first: the index of the
    /// write's last entry, and the time at which the write started.
    proposed: VecDeque<(LogIndex, Instant)>,
    term: Gauge,
    applied_index: Gauge,
    leader_changes: Counter,
    commit_seconds: Histogram,
    queue_wait_seconds: Histogram,
}

impl Default for Instruments {
    fn default() -> Self {
        describe_gauge!(TERM, "The current Raft term");
        describe_gauge!(
            APPLIED_INDEX,
            "The last entry of the Raft log that was applied"
        );
        describe_counter!(
            LEADER_CHANGES,
            "Number of new leaders that this coordinator has seen"
        );
        describe_histogram!(WRITE_SECONDS, "Duration of writes to the Raft log");
        describe_histogram!(
            COMMIT_SECONDS,
            "Time from proposing an entry to applying it"
        );
        describe_histogram!(
            QUEUE_WAIT_SECONDS,
            "Time that steps have waited for a worker"
        );
        Instruments {
            queue_clock: QueueClock::default(),
            last_leader: None,
            has_leader: false,
            proposed: VecDeque::new(),
            term: gauge!(TERM),
            applied_index: gauge!(APPLIED_INDEX),
            leader_changes: counter!(LEADER_CHANGES),
            commit_seconds: histogram!(COMMIT_SECONDS),
            queue_wait_seconds: histogram!(QUEUE_WAIT_SECONDS),
        }
    }
}

impl Instruments {
    /// Starts timing the commit of the entries that are new in a leader's write, if there are any.
    pub fn on_write_started(&mut self, member: &DriverMember) {
        let last = member.status().last;
        let last_timed = self
            .proposed
            .back()
            .map_or(member.applied_index(), |(index, _)| *index);
        if member.is_leader() && last > last_timed {
            self.proposed.push_back((last, Instant::now()));
        }
    }

    pub fn on_applied(&mut self, member: &DriverMember, entry: LogPosition) {
        let applied = entry.index;
        self.applied_index.set(applied.0 as f64);
        while let Some((_, started_at)) = self.proposed.pop_front_if(|(last, _)| *last <= applied) {
            self.commit_seconds.record(started_at.elapsed());
        }

        // Each wait counts once: not on followers, and not when the log is replayed.
        let is_own_entry = member.is_leader() && entry.term == member.role_state().term;
        self.queue_clock
            .on_applied(member.state(), member.effects(), clock::wall(), |wait| {
                if is_own_entry {
                    self.queue_wait_seconds.record(wait.as_std());
                }
            });
    }

    /// `roster` is None for a coordinator without peers, whose elections are a formality.
    pub fn on_role_changed(
        &mut self,
        RoleState { term, role }: RoleState,
        roster: Option<&Roster>,
    ) {
        self.term.set(term.0 as f64);
        self.proposed.clear();
        let Some(roster) = roster else { return };
        let leader = match role {
            RaftRole::Leader => Some(roster.local_id()),
            RaftRole::Follower { leader } => leader,
            RaftRole::Candidate => None,
        };

        let had_leader = std::mem::replace(&mut self.has_leader, leader.is_some());
        let Some(leader) = leader else {
            if had_leader {
                tracing::warn!(term = term.0, "no leader; waiting for an election");
            }
            return;
        };

        let previous = self.last_leader.replace((leader, term));
        if previous.is_some_and(|previous| previous != (leader, term)) {
            self.leader_changes.increment(1);
        }
        if role == RaftRole::Leader {
            tracing::info!(term = term.0, "this coordinator was elected leader");
        } else {
            tracing::info!(
                term = term.0,
                leader = roster.name_of(leader),
                "following the leader"
            );
        }
    }
}
