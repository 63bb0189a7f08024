//! Membership changes: one step at a time, through the log.

#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet};

use dagmar_common::ids::ReplicaId;
use dagmar_replica::{
    Body, Membership, MembershipChange, Recovered, Replica, ReplicaConfig, Role, SnapshotMeta,
};

const A: ReplicaId = ReplicaId(1);
const B: ReplicaId = ReplicaId(2);
const C: ReplicaId = ReplicaId(3);

/// Replicas with fast disks and a reliable network, except for those that are cut off.
#[derive(Default)]
struct Cluster {
    replicas: BTreeMap<ReplicaId, Replica>,
    members: BTreeMap<ReplicaId, Membership>,
    data: BTreeMap<ReplicaId, Vec<Vec<u8>>>,
    /// Snapshots taken by the leader after each change, for new members.
    snapshots: BTreeMap<u64, (SnapshotMeta, Vec<Vec<u8>>)>,
    cut: BTreeSet<ReplicaId>,
    led: BTreeSet<ReplicaId>,
}

impl Cluster {
    fn add(&mut self, id: ReplicaId, recovered: Recovered) {
        let config = ReplicaConfig { id, seed: id.0, boot_nonce: id.0 };
        self.members.insert(id, recovered.base.membership.clone());
        self.replicas.insert(id, Replica::new(config, recovered).unwrap());
    }

    fn leader(&self) -> Option<ReplicaId> {
        let leads = |id: &&ReplicaId| !self.cut.contains(id) && self.replicas[id].leads();
        self.replicas.keys().find(leads).copied()
    }

    fn lead(&mut self, id: ReplicaId) -> &mut Replica {
        self.replicas.get_mut(&id).unwrap()
    }

    #[track_caller]
    fn tick_until(&mut self, done: impl Fn(&Cluster) -> bool) {
        for _ in 0..300 {
            if done(self) {
                return;
            }
            self.replicas.values_mut().for_each(Replica::tick);
            self.pump();
        }
        let standings = self.replicas.iter().map(|(id, replica)| (id, replica.status()));
        panic!("it does not come to that: {:?}", standings.collect::<Vec<_>>());
    }

    fn pump(&mut self) {
        while self.turn() {}
    }

    /// Takes one turn of every replica; false if none had anything to do.
    fn turn(&mut self) -> bool {
        let ids: Vec<_> = self.replicas.keys().copied().collect();
        let mut busy = false;
        for id in ids {
            let Some(work) = self.lead(id).ready() else { continue };
            busy = true;
            if work.standing.is_some_and(|standing| standing.role == Role::Leader) {
                self.led.insert(id);
            }
            if let Some(persist) = work.persist {
                self.lead(id).persisted(persist.token);
                if let Some(meta) = persist.snapshot {
                    let (_, data) = self.snapshots[&meta.index.0].clone();
                    self.data.insert(id, data);
                    self.members.insert(id, meta.membership);
                    self.lead(id).applied(meta.index);
                }
            }
            for committed in work.committed {
                self.lead(id).applied(committed.index);
                match committed.body {
                    Body::Data(data) => self.data.entry(id).or_default().push(data.to_vec()),
                    Body::Nothing => {}
                    Body::Membership(membership) => {
                        let meta = SnapshotMeta {
                            index: committed.index,
                            term: committed.term,
                            membership: membership.clone(),
                        };
                        self.members.insert(id, membership);
                        let data = self.data.get(&id).cloned().unwrap_or_default();
                        self.snapshots.insert(meta.index.0, (meta.clone(), data));
                        self.lead(id).snapshot_saved(meta);
                    }
                }
            }
            for message in work.send {
                let arrives = !self.cut.contains(&id) && !self.cut.contains(&message.to);
                let there = arrives && self.replicas.contains_key(&message.to);
                if there {
                    let (to, bytes) = (self.lead(message.to), &message.bytes);
                    let received = match &message.snapshot {
                        Some(meta) => to.receive_snapshot(id, bytes, meta),
                        None => to.receive(id, bytes),
                    };
                    received.unwrap();
                }
                if message.snapshot.is_some() {
                    self.lead(id).report_snapshot(message.to, there);
                }
            }
        }
        busy
    }
}

/// A cluster of A, B and C, in which B and C joined as learners one after another.
fn cluster_of_three() -> Cluster {
    let mut cluster = Cluster::default();
    cluster.add(A, Recovered::bootstrap(&[A]));
    cluster.lead(A).campaign();
    cluster.pump();
    cluster.lead(A).propose(b"before".to_vec()).unwrap();
    cluster.pump();
    for newcomer in [B, C] {
        cluster.lead(A).change(MembershipChange::AddLearner(newcomer)).unwrap();
        cluster.pump();
        cluster.add(newcomer, Recovered::joining());
        cluster.tick_until(|cluster| cluster.members[&newcomer].learners == [newcomer]);
        cluster.lead(A).change(MembershipChange::Promote(newcomer)).unwrap();
        cluster.tick_until(|cluster| cluster.members[&newcomer].voters.contains(&newcomer));
    }
    cluster
        .tick_until(|cluster| cluster.members.values().all(|members| members.voters == [A, B, C]));
    cluster
}

#[test]
fn a_new_member_learns_from_a_snapshot_and_is_promoted() {
    let mut cluster = cluster_of_three();
    cluster.lead(A).propose(b"after".to_vec()).unwrap();
    cluster.tick_until(|cluster| cluster.data.values().all(|data| data.len() == 2));
    assert!(cluster.data.values().all(|data| data[..] == [b"before".to_vec(), b"after".to_vec()]));
}

#[test]
fn a_leader_transfers_leadership_and_is_removed_by_the_next() {
    let mut cluster = cluster_of_three();
    cluster.lead(A).transfer(B);
    cluster.tick_until(|cluster| cluster.leader() == Some(B));
    cluster.lead(B).change(MembershipChange::Remove(A)).unwrap();
    cluster.tick_until(|cluster| cluster.members[&C].voters == [B, C]);
    cluster.lead(B).propose(b"without A".to_vec()).unwrap();
    cluster.tick_until(|cluster| cluster.data[&C].ends_with(&[b"without A".to_vec()]));
    assert_eq!(cluster.leader(), Some(B));
}

#[test]
fn a_leader_that_finds_itself_removed_steps_down() {
    let mut cluster = cluster_of_three();
    cluster.lead(A).change(MembershipChange::Remove(B)).unwrap();
    // One turn: the entry is sent, and durable at B and C; then A is cut off before it commits.
    cluster.turn();
    cluster.cut.insert(A);
    // Just long enough for C to give up on A without a campaign of its own.
    for _ in 0..dagmar_replica::ELECTION_TICKS {
        cluster.lead(B).tick();
        cluster.lead(C).tick();
    }
    cluster.lead(B).campaign();
    cluster.pump();
    // B won, and committed its own removal.
    assert!(cluster.led.contains(&B) && !cluster.replicas[&B].leads());
    assert_eq!(cluster.members[&B].voters, [A, C]);
    cluster.cut.clear();
    cluster.tick_until(|cluster| cluster.members[&A].voters == [A, C]);
    cluster.tick_until(|cluster| cluster.leader().is_some_and(|leader| leader != B));
    let leader = cluster.leader().unwrap();
    cluster.lead(leader).propose(b"without B".to_vec()).unwrap();
    cluster.tick_until(|cluster| {
        [A, C].iter().all(|id| cluster.data[id].ends_with(&[b"without B".to_vec()]))
    });
}
