//! Tests of a single member, and of three with a network that loses nothing.

use std::collections::VecDeque;

use dagmar_state_machine::command::{Command, CommandBatch, LogPosition};
use dagmar_state_machine::{State, stored};
use dagmar_state_types::effect::ApplyOutput;
use dagmar_state_types::payload::{StagedChunk, StagedPart};
use dagmar_state_types::reply::{Refusal, Reply};
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::ids::{ClusterId, Digest, LogIndex, ReplicaId, RequestId, RunId, Term};
use dagmar_types::limits::STAGE_CHUNK_BYTES;
use dagmar_types::namespace::Namespace;
use dagmar_types::rule_level::{LEVEL, TEST_LEVEL};
use dagmar_types::time::{BootTime, LogTime, Now, Span, WallTime};

use crate::member::pending_reads::ReadOrigin;
use crate::member::{
    HaltReason, Member, MemberConfig, MemberOutput, RuleLevels, SnapshotPolicy, StateHash,
};
use crate::replica::{
    ELECTION_TIMEOUT, EntryKind, HardState, LogEntry, MembershipChange, OutgoingMessage,
    RecoveredLog, ReplicaConfig, SnapshotMeta, TICK, announced_snapshot,
};

const A: ReplicaId = ReplicaId(1);
const B: ReplicaId = ReplicaId(2);
const C: ReplicaId = ReplicaId(3);

type Chunks = Vec<Vec<u8>>;

fn at(millis: u64) -> Now {
    Now {
        boot: BootTime(0) + Span::from_millis(millis),
        ..Now::default()
    }
}

fn member(id: ReplicaId, recovered: RecoveredLog) -> Member<u64, u64> {
    let config = MemberConfig {
        replica: ReplicaConfig {
            id,
            seed: id.0,
            boot_nonce: 1,
        },
        election_timeout: ELECTION_TIMEOUT,
        lost_after: None,
        local_worker: None,
        snapshots: SnapshotPolicy::default(),
    };
    Member::new(config, recovered, State::new(), at(0)).unwrap()
}

/// A command that the state machine refuses, since there is no such run.
fn cancel(request: u128) -> Command {
    let request = RequestId(request);
    let run = RunId::new("none");
    Command::Cancel {
        namespace: Namespace::DEFAULT,
        request,
        run,
        reason: String::new(),
    }
}

fn chunk(number: u64) -> Command {
    let bytes = vec![number as u8; STAGE_CHUNK_BYTES];
    let digest = Digest::of(&bytes);
    let total = bytes.len() as u64;
    Command::Stage {
        namespace: Namespace::DEFAULT,
        chunk: StagedChunk {
            part: StagedPart::Graph,
            digest,
            offset: 0,
            total,
            bytes,
        },
    }
}

/// The names of all outputs.
fn output_names(member: &mut Member<u64, u64>, now: Now) -> Vec<String> {
    std::iter::from_fn(|| member.next_output(now))
        .map(|output| {
            let text = format!("{output:?}");
            text.split([' ', '(']).next().unwrap_or_default().to_owned()
        })
        .collect()
}

fn last_write_token(member: &mut Member<u64, u64>, now: Now) -> crate::replica::WriteToken {
    let outputs = std::iter::from_fn(|| member.next_output(now));
    let tokens = outputs.filter_map(|output| match output {
        MemberOutput::Persist(persist) => Some(persist.token),
        _ => None,
    });
    tokens.last().unwrap()
}

/// If the same replica asked the old round again in a later term, the answer would pass for a
/// confirmation of that term.
#[test]
fn a_quorum_round_is_dropped_when_the_role_changes() {
    let mut member = member(A, RecoveredLog::bootstrap(&[A]));
    member
        .pending_reads
        .request(&mut member.replica, ReadOrigin::QuorumRound(1));
    member.read(7);
    let _ = output_names(&mut member, at(1));
    assert_eq!(
        member.pending_reads.are_quorum_rounds(),
        [true, false],
        "without a leader, reads are kept for a retry"
    );

    member.campaign();
    member.next_output(at(2));
    assert!(!member.pending_reads.are_quorum_rounds().contains(&true));
}

#[test]
fn a_single_replica_persists_its_vote_and_first_entries_in_one_write() {
    let mut member = member(A, RecoveredLog::bootstrap(&[A]));
    member.propose(cancel(1), Some(7));
    member.campaign();
    let mut persists = Vec::new();
    while let Some(output) = member.next_output(at(1)) {
        if let MemberOutput::Persist(persist) = output {
            persists.push(persist);
        }
    }

    let [persist] = &persists[..] else {
        panic!("{persists:?}")
    };
    assert_eq!(
        (persist.entries.len(), persist.hard_state.vote),
        (2, Some(A))
    );

    member.on_persisted(at(2), persist.token);
    let outputs = output_names(&mut member, at(3));
    assert_eq!(
        outputs,
        ["PollWorkers", "Applied", "Applied", "Reply", "PollWorkers"]
    );
}

#[test]
fn commands_that_arrive_during_a_write_form_the_next_entry() {
    let mut member = member(A, RecoveredLog::bootstrap(&[A]));
    member.campaign();
    let first = last_write_token(&mut member, at(1));
    for ticket in 0..3 {
        member.propose(cancel(u128::from(ticket)), Some(ticket));
    }

    assert_eq!(output_names(&mut member, at(2)), ["PollWorkers"]);
    member.on_persisted(at(3), first);
    let outputs = output_names(&mut member, at(3));
    assert_eq!(
        outputs,
        [
            "PollWorkers",
            "Persist",
            "Applied",
            "Applied",
            "PollWorkers"
        ]
    );
}

#[test]
fn a_hung_disk_halts_the_member_but_a_suspended_machine_does_not() {
    let mut member = member(A, RecoveredLog::bootstrap(&[A]));
    member.campaign();
    last_write_token(&mut member, at(1));
    let mut now = 3_600_000;
    assert!(!output_names(&mut member, at(now)).contains(&"Halt".to_owned()));

    let halted = loop {
        now += TICK.0 / 1_000;
        let outputs = std::iter::from_fn(|| member.next_output(at(now)));
        let mut halts = outputs.filter(|output| matches!(output, MemberOutput::Halt(_)));
        if let Some(halt) = halts.next() {
            break halt;
        }
        assert!(now < 3_640_000, "the hung disk was not detected");
    };
    assert!(
        matches!(halted, MemberOutput::Halt(HaltReason::DiskHung)) && now > 3_629_000,
        "after {now}"
    );
    assert!(
        member.next_output(at(now + 1_000)).is_none(),
        "no output follows a halt"
    );
}

/// If the leader started before the old entries are applied, log time would go back.
#[test]
fn a_new_leader_applies_all_older_entries_before_its_first_command() {
    let term = Term(2);
    let at_base = LogIndex(2);
    let before = LogTime(10_000_000);
    let commands = vec![Command::leader_up()];
    let batch = CommandBatch {
        term,
        at: before,
        wall: WallTime(0),
        commands,
    };
    let mut data = Vec::new();
    stored::encode_batch(&batch, &mut data);
    let last = LogEntry {
        index: LogIndex(3),
        term,
        kind: EntryKind::Data,
        data: data.into(),
    };
    let mut recovered = RecoveredLog::bootstrap(&[A]);
    recovered.base = SnapshotMeta {
        index: at_base,
        term,
        ..recovered.base
    };
    recovered.hard_state = HardState {
        term,
        vote: Some(A),
        commit: at_base,
    };
    recovered.entries = vec![last];
    let mut member = member(A, recovered);
    member.campaign();
    let mut first_entry_time = None;
    while let Some(output) = member.next_output(at(1)) {
        let MemberOutput::Persist(persist) = output else {
            continue;
        };
        let batches = persist
            .entries
            .iter()
            .filter(|entry| !entry.data.is_empty());
        first_entry_time = batches
            .map(|entry| stored::decode_batch(&entry.data).unwrap().at)
            .next_back();
        member.on_persisted(at(1), persist.token);
    }
    assert_eq!(first_entry_time, Some(before));
}

/// Members, their disks (every write is durable at once), and messages in flight.
struct Cluster {
    now: u64,
    members: SortedMap<ReplicaId, Member<u64, u64>>,
    snapshots: SortedMap<LogIndex, Chunks>,
    network: VecDeque<(ReplicaId, OutgoingMessage)>,
    partitioned: SortedSet<ReplicaId>,
    /// Members whose writes never become durable.
    hung: SortedSet<ReplicaId>,
    replies: SortedMap<u64, Reply>,
    /// The last applied index that each read saw.
    reads: SortedMap<u64, LogIndex>,
    installs: usize,
}

impl Cluster {
    fn new(ids: &[ReplicaId]) -> Cluster {
        let add = |id: &ReplicaId| (*id, member(*id, RecoveredLog::bootstrap(ids)));
        let mut cluster = Cluster {
            now: 0,
            members: ids.iter().map(add).collect(),
            snapshots: SortedMap::new(),
            network: VecDeque::new(),
            partitioned: SortedSet::new(),
            hung: SortedSet::new(),
            replies: SortedMap::new(),
            reads: SortedMap::new(),
            installs: 0,
        };
        cluster.member(A).campaign();
        cluster.run_until_idle();
        assert!(cluster.member(A).is_leader());
        cluster
    }

    fn member(&mut self, id: ReplicaId) -> &mut Member<u64, u64> {
        self.members.get_mut(&id).unwrap()
    }

    /// Runs until no member has an output and no message is in flight.
    fn run_until_idle(&mut self) {
        loop {
            for id in self.members.keys().copied().collect::<Vec<_>>() {
                while let Some(output) =
                    self.members.get_mut(&id).unwrap().next_output(at(self.now))
                {
                    self.perform(id, output);
                }
            }
            let Some((from, message)) = self.network.pop_front() else {
                return;
            };
            self.deliver(from, message);
        }
    }

    fn perform(&mut self, id: ReplicaId, output: MemberOutput<u64, u64>) {
        let now = at(self.now);
        let member = self.members.get_mut(&id).unwrap();
        match output {
            MemberOutput::ToPeer(message) => self.network.push_back((id, message)),
            MemberOutput::Persist(_) if self.hung.contains(&id) => {}
            MemberOutput::Persist(persist) => member.on_persisted(now, persist.token),
            MemberOutput::Reply { ticket, reply } => {
                assert_eq!(
                    self.replies.insert(ticket, reply),
                    None,
                    "{ticket} is answered twice"
                );
            }
            MemberOutput::ReadReady(ticket) => {
                self.reads.insert(ticket, member.state().last_applied());
            }
            MemberOutput::SnapshotDue(meta) => {
                self.snapshots.insert(meta.index, chunks(member));
                member.on_snapshot_saved(meta, 1);
            }
            MemberOutput::Installed(_) => self.installs += 1,
            MemberOutput::Halt(_) | MemberOutput::Refused(_) => panic!("{output:?}"),
            _ => {}
        }
    }

    fn deliver(&mut self, from: ReplicaId, message: OutgoingMessage) {
        let OutgoingMessage {
            to,
            bytes,
            snapshot,
        } = message;
        let is_connected = !self.partitioned.contains(&from) && !self.partitioned.contains(&to);
        let is_delivered = is_connected && self.members.contains_key(&to);
        if is_delivered && let Some(meta) = announced_snapshot(&bytes) {
            let state = State::restore(&self.snapshots[&meta.index]).unwrap();
            self.member(to).on_peer_snapshot(from, &bytes, meta, state);
        } else if is_delivered {
            self.member(to).on_peer_message(from, &bytes);
        }

        if snapshot.is_some() {
            self.member(from).report_snapshot(to, is_delivered);
        }
    }

    fn tick(&mut self, count: u64) {
        for _ in 0..count {
            self.now += TICK.0 / 1_000;
            self.run_until_idle();
        }
    }

    /// Checks that all members have applied the same index and hold the same state.
    #[track_caller]
    fn assert_converged(&mut self) {
        let mut all = self
            .members
            .values_mut()
            .map(|member| (member.applied_index(), chunks(member)));
        let first = all.next().unwrap();
        assert!(all.all(|state| state == first), "the members have diverged");
    }

    fn last_hash(&mut self, id: ReplicaId) -> Option<StateHash> {
        self.member(id).state_hashes().back().copied()
    }

    /// Lets the leader form many entries.
    fn apply_many_entries(&mut self, from: u128) {
        for request in from..from + 512 {
            self.member(A).propose(cancel(request), None);
            self.run_until_idle();
        }
        self.tick(3);
    }
}

fn chunks(member: &mut Member<u64, u64>) -> Chunks {
    let mut chunks = Vec::new();
    let written = member.freeze().write(&mut |chunk| {
        chunks.push(chunk.to_vec());
        Ok(())
    });
    written.unwrap();
    chunks
}

#[test]
fn an_acknowledged_command_is_on_every_member_and_a_follower_refuses_at_once() {
    let mut cluster = Cluster::new(&[A, B, C]);
    cluster.member(A).propose(cancel(1), Some(1));
    cluster.member(B).propose(cancel(2), Some(2));
    cluster.run_until_idle();
    assert!(matches!(cluster.replies[&1], Reply::Refused(_)));
    assert_eq!(cluster.replies[&2], Reply::Dropped);
    cluster.member(C).read(3);
    let leader = cluster.member(A).state().last_applied();
    cluster.tick(3);
    assert!(cluster.reads[&3] >= leader);
    cluster.assert_converged();
}

#[test]
fn clients_are_notified_of_a_lost_leadership_and_the_next_leader_continues() {
    let mut cluster = Cluster::new(&[A, B, C]);
    cluster.partitioned.insert(A);
    cluster.member(A).propose(cancel(1), Some(1));
    cluster.tick(60);
    assert!(
        !cluster.member(A).is_leader(),
        "a partitioned leader steps down"
    );
    assert_eq!(
        cluster.replies[&1],
        Reply::Dropped,
        "the outcome is unknown"
    );

    let next = if cluster.member(B).is_leader() { B } else { C };
    cluster.member(next).propose(cancel(1), Some(2));
    cluster.run_until_idle();
    assert!(matches!(cluster.replies[&2], Reply::Refused(_)));

    cluster.partitioned.clear();
    cluster.tick(10);
    cluster.assert_converged();
}

#[test]
fn a_deadline_costs_one_entry_however_long_the_commit_takes() {
    let mut cluster = Cluster::new(&[A, B, C]);
    // A restored cluster waits for the processes of the old one.
    let restored = Command::Restored {
        cluster: ClusterId(5),
    };
    cluster.member(A).propose(restored, None);
    cluster.run_until_idle();
    let deadline = cluster.member(A).state().next_deadline().unwrap();
    let before = cluster.member(A).status().last;

    cluster.now = deadline.0 / 1_000;
    cluster.partitioned.extend([B, C]);
    cluster.run_until_idle();
    let now = at(cluster.now).boot;
    assert!(cluster.member(A).next_wakeup(now) > now);

    cluster.partitioned.clear();
    cluster.tick(5);
    assert_eq!(cluster.member(A).state().next_deadline(), None);
    assert_eq!(cluster.member(A).status().last, LogIndex(before.0 + 1));
}

#[test]
fn a_leader_with_a_hung_disk_is_replaced() {
    let mut cluster = Cluster::new(&[A, B, C]);
    cluster.hung.insert(A);
    cluster.member(A).propose(cancel(1), Some(1));
    cluster.tick(60);
    assert!(cluster.member(B).is_leader() || cluster.member(C).is_leader());
}

#[test]
fn commands_survive_a_failed_leadership_transfer() {
    let mut cluster = Cluster::new(&[A, B, C]);
    cluster.partitioned.insert(B);
    cluster.member(A).transfer_leadership(B);
    cluster.member(A).propose(cancel(1), None);
    cluster.member(A).propose(cancel(2), Some(2));
    cluster.run_until_idle();
    assert!(
        cluster.member(A).is_leader() && cluster.replies.is_empty(),
        "nobody else leads yet"
    );

    cluster.tick(30);
    assert!(cluster.member(A).is_leader(), "B never answered");
    assert!(
        matches!(cluster.replies[&2], Reply::Refused(_)),
        "{:?}",
        cluster.replies
    );
}

#[test]
fn commands_wait_while_the_log_is_full() {
    let mut cluster = Cluster::new(&[A, B, C]);
    cluster.partitioned.extend([B, C]);
    for ticket in 0..100 {
        cluster.member(A).propose(chunk(ticket), Some(ticket));
        cluster.run_until_idle();
    }

    assert!(
        cluster.member(A).has_proposals(),
        "the log accepts 4 MiB of uncommitted data"
    );
    assert!(cluster.replies.is_empty());

    cluster.partitioned.clear();
    cluster.tick(5);
    assert!((0..100).all(|ticket| cluster.replies.get(&ticket) == Some(&Reply::Done)));
    cluster.assert_converged();
}

#[test]
fn a_new_member_starts_from_a_snapshot_that_contains_it() {
    let mut cluster = Cluster::new(&[A]);
    cluster.member(A).propose(cancel(1), Some(1));
    cluster.run_until_idle();
    cluster
        .member(A)
        .change_membership(MembershipChange::AddLearner(B))
        .unwrap();
    cluster.run_until_idle();
    cluster
        .members
        .insert(B, member(B, RecoveredLog::joining()));
    cluster.tick(10);
    assert_eq!(
        (
            cluster.installs,
            cluster.member(B).membership().learners.clone()
        ),
        (1, vec![B])
    );

    cluster
        .member(A)
        .change_membership(MembershipChange::Promote(B))
        .unwrap();
    cluster.tick(3);
    cluster.member(A).transfer_leadership(B);
    cluster.tick(3);
    assert!(cluster.member(B).is_leader());

    cluster.member(B).propose(cancel(2), Some(2));
    cluster.tick(3);
    assert!(matches!(cluster.replies[&2], Reply::Refused(_)));
    cluster.assert_converged();
}

#[test]
fn state_hashes_detect_divergence() {
    let mut cluster = Cluster::new(&[A, B, C]);
    cluster.apply_many_entries(0);
    let first = cluster.last_hash(A);
    assert!(first.is_some() && first == cluster.last_hash(B) && first == cluster.last_hash(C));

    // The state of B has diverged: its time is an hour ahead.
    let index = LogIndex(2);
    let term = Term(1);
    let ahead = CommandBatch {
        term,
        at: LogTime(3_600_000_000),
        wall: WallTime(0),
        commands: vec![],
    };
    let mut other = State::new();
    other.apply(
        LogPosition { index, term },
        ahead,
        &mut ApplyOutput::default(),
    );
    cluster.member(B).replace_state(other);
    cluster.apply_many_entries(512);
    let second = cluster.last_hash(A);
    assert!(second != first && second == cluster.last_hash(C));
    assert!(second.map(|hash| hash.index) == cluster.last_hash(B).map(|hash| hash.index));
    assert_ne!(second, cluster.last_hash(B));
}

#[test]
fn a_leader_uses_the_level_of_the_oldest_member() {
    let mut cluster = Cluster::new(&[A, B, C]);
    // A new log has no rules yet, so B runs the previous version from the start.
    let ids = [A, B, C];
    cluster.members = ids
        .map(|id| (id, member(id, RecoveredLog::bootstrap(&ids))))
        .into();
    let own = |id| if id == B { LEVEL } else { TEST_LEVEL };
    for id in ids {
        cluster.member(id).set_levels(RuleLevels {
            own: own(id),
            common: LEVEL,
        });
    }

    cluster.member(A).campaign();
    cluster.run_until_idle();
    cluster.member(A).propose(Command::TestOnly, Some(1));
    cluster.member(A).propose(cancel(1), Some(2));
    cluster.run_until_idle();
    assert_eq!(
        cluster.replies[&1],
        Reply::Refused(Refusal::UnsupportedByReplicas)
    );
    assert!(matches!(
        cluster.replies[&2],
        Reply::Refused(Refusal::NoSuchRun { .. })
    ));
    assert_eq!(cluster.member(B).state().level(), LEVEL);

    for id in ids {
        cluster.member(id).set_levels(RuleLevels {
            own: TEST_LEVEL,
            common: TEST_LEVEL,
        });
    }

    cluster.member(A).transfer_leadership(C);
    cluster.tick(3);
    cluster.member(C).propose(Command::TestOnly, Some(3));
    cluster.tick(3);
    assert_eq!(cluster.replies[&3], Reply::Done);
    assert_eq!(cluster.member(B).state().level(), TEST_LEVEL);
    cluster.assert_converged();
}

#[test]
fn a_member_halts_at_an_unsupported_level() {
    let mut member = member(A, RecoveredLog::bootstrap(&[A]));
    member.set_levels(RuleLevels {
        own: LEVEL,
        common: TEST_LEVEL,
    });
    member.campaign();
    let halted = loop {
        match member.next_output(at(1)) {
            Some(MemberOutput::Persist(persist)) => member.on_persisted(at(1), persist.token),
            Some(MemberOutput::Halt(reason)) => break reason.to_string(),
            output => assert!(output.is_some(), "the member did not halt"),
        }
    };
    assert!(halted.contains("requires rule level"), "{halted}");
}
