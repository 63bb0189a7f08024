//! Tests of one replica alone: its start, its refusals, and the order of its outputs.

use dagmar_types::ids::{LogIndex, ReplicaId, Term};
use protobuf::Message as _;
use raft::eraftpb::{Entry, EntryType, Message, MessageType};

use crate::replica::durable::{EntryKind, PersistRequest, RecoveredLog};
use crate::replica::{
    CommittedEntry, EntryBody, MembershipChange, MembershipChangeError, ProposalId, ProposeError,
    RaftRole, ReadResult, ReceiveError, Replica, ReplicaConfig, ReplicaWork, RoleState,
    SnapshotMeta,
};

const ONE_VOTER: &[u64] = &[1];
const THREE_VOTERS: &[u64] = &[1, 2, 3];

fn config() -> ReplicaConfig {
    ReplicaConfig {
        id: ReplicaId(1),
        seed: 5,
        boot_nonce: 9,
    }
}

fn bootstrapped(voters: &[u64]) -> Replica {
    let voters: Vec<_> = voters.iter().map(|id| ReplicaId(*id)).collect();
    Replica::new(config(), RecoveredLog::bootstrap(&voters)).unwrap()
}

/// The durable parts after `persist`, as a store would return them.
fn after_write(mut recovered: RecoveredLog, persist: &PersistRequest) -> RecoveredLog {
    if let Some(snapshot) = &persist.snapshot {
        recovered.base = snapshot.clone();
        recovered.entries.clear();
    }
    if let Some(first) = persist.entries.first() {
        recovered.entries.retain(|entry| entry.index < first.index);
        recovered.entries.extend(persist.entries.iter().cloned());
    }
    recovered.hard_state = persist.hard_state;
    recovered
}

fn next_work(replica: &mut Replica) -> ReplicaWork {
    replica.ready().expect("something is ready")
}

fn take_write(work: &mut ReplicaWork) -> PersistRequest {
    work.persist.take().expect("something must be written")
}

fn data(committed: &[CommittedEntry]) -> Vec<&[u8]> {
    committed
        .iter()
        .filter_map(|entry| match &entry.body {
            EntryBody::Data(data) => Some(&data[..]),
            EntryBody::Empty | EntryBody::Membership(_) => None,
        })
        .collect()
}

/// A single replica that leads, with everything written and applied.
fn leader() -> Replica {
    let mut replica = bootstrapped(ONE_VOTER);
    replica.campaign();
    run_until_idle(&mut replica);
    replica
}

fn run_until_idle(replica: &mut Replica) -> Vec<CommittedEntry> {
    let mut committed = Vec::new();
    while let Some(mut work) = replica.ready() {
        if let Some(persist) = work.persist.take() {
            replica.on_persisted(persist.token);
        }
        if let Some(last) = work.committed.last() {
            replica.on_applied(last.index);
        }
        committed.append(&mut work.committed);
    }
    committed
}

fn peer_message(kind: MessageType, from: u64, change: impl FnOnce(&mut Message)) -> Vec<u8> {
    let mut message = Message {
        from,
        to: 1,
        term: 1,
        ..Default::default()
    };
    message.set_msg_type(kind);
    change(&mut message);
    message.write_to_bytes().unwrap()
}

#[test]
fn a_single_replica_leads_after_one_turn_and_one_write() {
    let mut replica = bootstrapped(ONE_VOTER);
    replica.campaign();
    let proposed = replica.propose(b"first".to_vec()).unwrap();
    assert_eq!(
        proposed,
        ProposalId {
            term: Term(2),
            index: LogIndex(3)
        }
    );

    let mut work = next_work(&mut replica);
    assert_eq!(
        work.role_state,
        Some(RoleState {
            term: Term(2),
            role: RaftRole::Leader
        })
    );

    let persist = take_write(&mut work);
    assert_eq!(persist.hard_state.vote, Some(ReplicaId(1)));
    assert_eq!(persist.hard_state.term, Term(2));

    let written: Vec<_> = persist.entries.iter().map(|entry| entry.index.0).collect();
    assert_eq!(written, [2, 3]);
    assert_eq!(
        work.committed,
        [],
        "nothing is committed before it is durable"
    );
    assert!(replica.ready().is_none());

    replica.on_persisted(persist.token);
    let work = next_work(&mut replica);
    assert_eq!(data(&work.committed), [b"first"]);
    assert_eq!(work.committed[0].body, EntryBody::Empty);
    assert!(
        work.persist.is_none(),
        "a commit index is not worth a write of its own"
    );
}

#[test]
fn proposals_made_during_a_write_share_the_next() {
    let mut replica = leader();
    replica.propose(b"a".to_vec()).unwrap();
    let first = take_write(&mut next_work(&mut replica));
    for text in [b"b", b"c", b"d"] {
        replica.propose(text.to_vec()).unwrap();
        assert!(replica.ready().is_none_or(|work| work.persist.is_none()));
    }

    replica.on_persisted(first.token);
    let mut work = next_work(&mut replica);
    assert_eq!(data(&work.committed), [b"a"]);

    let second = take_write(&mut work);
    let written: Vec<_> = second.entries.iter().map(|entry| &entry.data[..]).collect();
    assert_eq!(written, [b"b", b"c", b"d"]);

    replica.on_persisted(second.token);
    assert_eq!(data(&next_work(&mut replica).committed), [b"b", b"c", b"d"]);
}

#[test]
fn a_restarted_replica_replays_its_whole_log() {
    let mut replica = bootstrapped(ONE_VOTER);
    replica.campaign();
    replica.propose(b"first".to_vec()).unwrap();
    let persist = take_write(&mut next_work(&mut replica));
    let recovered = after_write(RecoveredLog::bootstrap(&[ReplicaId(1)]), &persist);
    assert_eq!(
        recovered.hard_state.commit,
        LogIndex(1),
        "what was committed is not known yet"
    );

    let mut replica = Replica::new(config(), recovered).unwrap();
    assert!(replica.ready().is_none());
    replica.campaign();
    assert_eq!(
        replica.role_state(),
        RoleState {
            term: Term(3),
            role: RaftRole::Leader
        }
    );

    let committed = run_until_idle(&mut replica);
    assert_eq!(data(&committed), [b"first"]);
    assert_eq!(
        committed.last().unwrap().index,
        LogIndex(4),
        "the empty entry of the new term"
    );
}

#[test]
fn a_restart_from_a_snapshot_replays_only_later_entries() {
    let mut replica = leader();
    let mut durable = RecoveredLog::bootstrap(&[ReplicaId(1)]);
    durable.hard_state.term = Term(2);
    for text in [b"a", b"b", b"c"] {
        replica.propose(text.to_vec()).unwrap();
    }

    let persist = take_write(&mut next_work(&mut replica));
    let meta = SnapshotMeta {
        index: LogIndex(4),
        term: Term(2),
        membership: replica.membership(),
    };
    let mut recovered = after_write(durable, &persist);
    recovered.base = meta.clone();
    let mut restarted = Replica::new(config(), recovered).unwrap();
    restarted.campaign();
    assert_eq!(data(&run_until_idle(&mut restarted)), [b"c"]);

    replica.on_persisted(persist.token);
    run_until_idle(&mut replica);
    replica.on_snapshot_saved(meta);
    assert_eq!(replica.status().first_in_memory, LogIndex(5));
}

#[test]
fn one_of_three_cannot_lead_propose_or_read_alone() {
    let mut replica = bootstrapped(THREE_VOTERS);
    replica.campaign();
    assert_eq!(replica.role_state().role, RaftRole::Candidate);
    assert_eq!(
        replica.propose(b"x".to_vec()),
        Err(ProposeError::NotLeader { hint: None })
    );

    let id = replica.read();
    let mut work = next_work(&mut replica);
    assert_eq!(
        work.reads,
        [crate::replica::CompletedRead {
            id,
            result: ReadResult::Dropped
        }]
    );
    assert_eq!(work.messages.len(), 2, "a pre-vote needs no write");
    assert!(work.persist.take().is_none());
}

#[test]
fn a_vote_is_sent_only_when_it_is_durable() {
    let mut replica = bootstrapped(THREE_VOTERS);
    let request = |message: &mut Message| {
        message.term = 2;
        message.index = 1;
        message.log_term = 1;
    };

    let bytes = peer_message(MessageType::MsgRequestVote, 2, request);
    replica.receive(ReplicaId(2), &bytes).unwrap();
    let mut work = next_work(&mut replica);
    assert_eq!(work.messages, []);

    let persist = take_write(&mut work);
    assert_eq!(persist.hard_state.vote, Some(ReplicaId(2)));
    assert!(replica.ready().is_none());

    replica.on_persisted(persist.token);
    assert_eq!(next_work(&mut replica).messages.len(), 1);
}

#[test]
fn a_follower_hints_at_the_leader_and_drops_a_lost_read() {
    let mut replica = bootstrapped(THREE_VOTERS);
    let bytes = peer_message(MessageType::MsgHeartbeat, 3, |_| {});
    replica.receive(ReplicaId(3), &bytes).unwrap();
    let hint = Some(ReplicaId(3));
    assert_eq!(
        replica.propose(b"x".to_vec()),
        Err(ProposeError::NotLeader { hint })
    );

    let id = replica.read();
    assert!(
        next_work(&mut replica).reads.is_empty(),
        "the leader may answer"
    );

    for _ in 0..=crate::replica::ELECTION_TICKS {
        replica.receive(ReplicaId(3), &bytes).unwrap();
        replica.tick();
    }
    let reads: Vec<_> = std::iter::from_fn(|| replica.ready())
        .flat_map(|work| work.reads)
        .collect();
    assert_eq!(
        reads,
        [crate::replica::CompletedRead {
            id,
            result: ReadResult::Dropped
        }]
    );
}

#[test]
fn a_read_of_a_leader_waits_until_its_index_is_applied() {
    let mut replica = leader();
    replica.propose(b"a".to_vec()).unwrap();
    let persist = take_write(&mut next_work(&mut replica));
    replica.on_persisted(persist.token);
    let committed = next_work(&mut replica).committed;
    let id = replica.read();
    assert!(replica.ready().is_none_or(|work| work.reads.is_empty()));

    let index = committed.last().unwrap().index;
    replica.on_applied(index);
    assert_eq!(
        next_work(&mut replica).reads,
        [crate::replica::CompletedRead {
            id,
            result: ReadResult::Released { index }
        }]
    );
}

#[test]
fn a_heartbeat_detects_data_loss() {
    let mut replica = bootstrapped(THREE_VOTERS);
    let bytes = peer_message(MessageType::MsgHeartbeat, 2, |message| message.commit = 7);
    let error = replica.receive(ReplicaId(2), &bytes).unwrap_err();
    assert!(matches!(
        error,
        ReceiveError::LostData {
            acknowledged: LogIndex(7),
            ..
        }
    ));
    assert!(
        error
            .to_string()
            .contains("Remove replica 1 from the cluster"),
        "{error}"
    );
}

#[test]
fn proposals_are_refused_while_too_much_is_uncommitted() {
    let mut replica = leader();
    let large = || vec![7; 1 << 20];
    let refused = (0..10).find_map(|_| replica.propose(large()).err());
    assert_eq!(refused, Some(ProposeError::Full));
    run_until_idle(&mut replica);
    replica.propose(large()).unwrap();
}

#[test]
fn members_change_one_step_at_a_time_and_a_leader_is_not_removed() {
    let mut replica = leader();
    assert_eq!(
        replica.change_membership(MembershipChange::Remove(ReplicaId(1))),
        Err(MembershipChangeError::IsLeader(ReplicaId(1)))
    );

    let promote = MembershipChange::Promote(ReplicaId(2));
    assert_eq!(
        replica.change_membership(promote),
        Err(MembershipChangeError::NotLearner(ReplicaId(2)))
    );

    replica
        .change_membership(MembershipChange::AddLearner(ReplicaId(2)))
        .unwrap();
    assert_eq!(
        replica.change_membership(MembershipChange::AddLearner(ReplicaId(3))),
        Err(MembershipChangeError::Pending)
    );

    let committed = run_until_idle(&mut replica);
    let EntryBody::Membership(members) = &committed.last().unwrap().body else {
        panic!("{committed:?}");
    };
    assert_eq!(members.learners, [ReplicaId(2)]);
    assert_eq!(*members, replica.membership());

    let check_behind = |replica: &mut Replica| {
        let behind = replica.change_membership(promote).unwrap_err();
        assert!(
            matches!(
                behind,
                MembershipChangeError::LearnerLagging {
                    learner: ReplicaId(2),
                    ..
                }
            ),
            "{behind}"
        );
    };

    // However short the log: this member may not even be reachable.
    check_behind(&mut replica);
    let term = replica.role_state().term;
    let last = replica.status().last;
    let bytes = peer_message(MessageType::MsgAppendResponse, 2, |message| {
        message.term = term.0;
        message.index = last.0;
    });
    replica.receive(ReplicaId(2), &bytes).unwrap();
    for _ in 0..1_500 {
        replica.propose(b"x".to_vec()).unwrap();
    }

    check_behind(&mut replica);
    run_until_idle(&mut replica);
    replica
        .change_membership(MembershipChange::Remove(ReplicaId(2)))
        .unwrap();
    run_until_idle(&mut replica);
    assert_eq!(replica.membership().learners, []);
}

#[test]
fn a_single_voter_sends_nothing_to_a_learner_before_its_term_is_durable() {
    let mut durable = RecoveredLog::bootstrap(&[ReplicaId(1)]);
    durable.base.membership.learners.push(ReplicaId(2));
    let mut replica = Replica::new(config(), durable).unwrap();
    replica.campaign();
    let mut work = next_work(&mut replica);
    assert_eq!(work.messages, []);
    replica.on_persisted(take_write(&mut work).token);
    assert!(!next_work(&mut replica).messages.is_empty());
}

#[test]
fn entry_kinds_survive_a_restart() {
    let mut replica = leader();
    replica
        .change_membership(MembershipChange::AddLearner(ReplicaId(2)))
        .unwrap();
    let persist = take_write(&mut next_work(&mut replica));
    assert_eq!(persist.entries[0].kind, EntryKind::MembershipChange);

    let mut durable = RecoveredLog::bootstrap(&[ReplicaId(1)]);
    durable.base.index = LogIndex(2);
    durable.base.term = Term(2);
    let mut restarted = Replica::new(config(), after_write(durable, &persist)).unwrap();
    restarted.campaign();
    run_until_idle(&mut restarted);
    assert_eq!(restarted.membership().learners, [ReplicaId(2)]);
}

#[test]
fn an_only_voter_does_not_lead_before_all_of_its_log_is_durable() {
    let mut replica = bootstrapped(&[1, 2]);
    let appended = |index, kind, data: Vec<u8>| {
        let mut entry = Entry {
            index,
            term: 2,
            data: data.into(),
            ..Default::default()
        };
        entry.set_entry_type(kind);
        peer_message(MessageType::MsgAppend, 2, |message| {
            message.term = 2;
            message.index = index - 1;
            message.commit = index - 1;
            message.log_term = if index == 2 { 1 } else { 2 };
            message.entries = vec![entry].into();
        })
    };

    let removal = MembershipChange::Remove(ReplicaId(2))
        .to_raft()
        .write_to_bytes()
        .unwrap();
    let removal = appended(2, EntryType::EntryConfChange, removal);
    replica.receive(ReplicaId(2), &removal).unwrap();
    run_until_idle(&mut replica);

    // The replica is now the only voter, with an entry on its way to the disk.
    let last = appended(3, EntryType::EntryNormal, b"last".to_vec());
    replica.receive(ReplicaId(2), &last).unwrap();
    let persist = take_write(&mut next_work(&mut replica));
    assert_eq!(replica.membership().voters, [ReplicaId(1)]);

    replica.campaign();
    assert!(!replica.is_leader());
    replica.on_persisted(persist.token);
    run_until_idle(&mut replica);
    replica.campaign();
    assert!(replica.is_leader());
}
