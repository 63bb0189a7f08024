//! Membership changes: one step at a time, through the log.

#![allow(clippy::unwrap_used)]

use dagmar_raft::replica::{
    EntryBody, Membership, MembershipChange, RaftRole, RecoveredLog, Replica, ReplicaConfig,
    SnapshotMeta,
};
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::ids::ReplicaId;

const A: ReplicaId = ReplicaId(1);
const B: ReplicaId = ReplicaId(2);
const C: ReplicaId = ReplicaId(3);

/// Replicas with fast disks and a reliable network, except for those that are cut off.
#[derive(Default)]
struct Cluster {
    replicas: SortedMap<ReplicaId, Replica>,
    members: SortedMap<ReplicaId, Membership>,
    data: SortedMap<ReplicaId, Vec<Vec<u8>>>,
    /// Snapshots taken by the leader after each change, for new members.
    snapshots: SortedMap<u64, (SnapshotMeta, Vec<Vec<u8>>)>,
    partitioned: SortedSet<ReplicaId>,
    past_leaders: SortedSet<ReplicaId>,
}

impl Cluster {
    fn add(&mut self, id: ReplicaId, recovered: RecoveredLog) {
        let config = ReplicaConfig {
            id,
            seed: id.0,
            boot_nonce: id.0,
        };
        self.members.insert(id, recovered.base.membership.clone());
        self.replicas
            .insert(id, Replica::new(config, recovered).unwrap());
    }

    fn leader(&self) -> Option<ReplicaId> {
        let is_leader =
            |id: &&ReplicaId| !self.partitioned.contains(id) && self.replicas[id].is_leader();
        self.replicas.keys().find(is_leader).copied()
    }

    fn replica(&mut self, id: ReplicaId) -> &mut Replica {
        self.replicas.get_mut(&id).unwrap()
    }

    #[track_caller]
    fn tick_until(&mut self, condition: impl Fn(&Cluster) -> bool) {
        for _ in 0..300 {
            if condition(self) {
                return;
            }
            for replica in self.replicas.values_mut() {
                replica.tick();
            }
            self.run_until_idle();
        }

        let statuses = self
            .replicas
            .iter()
            .map(|(id, replica)| (id, replica.status()));
        panic!(
            "the condition was never met: {:?}",
            statuses.collect::<Vec<_>>()
        );
    }

    fn run_until_idle(&mut self) {
        while self.turn() {}
    }

    /// Takes one turn of every replica; false if none had anything to do.
    fn turn(&mut self) -> bool {
        let ids: Vec<_> = self.replicas.keys().copied().collect();
        let mut busy = false;
        for id in ids {
            let Some(work) = self.replica(id).ready() else {
                continue;
            };
            busy = true;
            if work
                .role_state
                .is_some_and(|role_state| role_state.role == RaftRole::Leader)
            {
                self.past_leaders.insert(id);
            }

            if let Some(persist) = work.persist {
                self.replica(id).on_persisted(persist.token);
                if let Some(meta) = persist.snapshot {
                    let (_, data) = self.snapshots[&meta.index.0].clone();
                    self.data.insert(id, data);
                    self.members.insert(id, meta.membership);
                    self.replica(id).on_applied(meta.index);
                }
            }

            for committed in work.committed {
                self.replica(id).on_applied(committed.index);
                match committed.body {
                    EntryBody::Data(data) => self.data.entry(id).or_default().push(data.to_vec()),
                    EntryBody::Empty => {}
                    EntryBody::Membership(membership) => {
                        let meta = SnapshotMeta {
                            index: committed.index,
                            term: committed.term,
                            membership: membership.clone(),
                        };
                        self.members.insert(id, membership);
                        let data = self.data.get(&id).cloned().unwrap_or_default();
                        self.snapshots.insert(meta.index.0, (meta.clone(), data));
                        self.replica(id).on_snapshot_saved(meta);
                    }
                }
            }

            for message in work.messages {
                let is_connected =
                    !self.partitioned.contains(&id) && !self.partitioned.contains(&message.to);
                let is_delivered = is_connected && self.replicas.contains_key(&message.to);
                if is_delivered {
                    let to = self.replica(message.to);
                    let bytes = &message.bytes;
                    let received = match &message.snapshot {
                        Some(meta) => to.receive_snapshot(id, bytes, meta),
                        None => to.receive(id, bytes),
                    };
                    received.unwrap();
                }

                if message.snapshot.is_some() {
                    self.replica(id).report_snapshot(message.to, is_delivered);
                }
            }
        }
        busy
    }
}

/// A cluster of A, B and C, in which B and C joined as learners one after another.
fn cluster_of_three() -> Cluster {
    let mut cluster = Cluster::default();
    cluster.add(A, RecoveredLog::bootstrap(&[A]));
    cluster.replica(A).campaign();
    cluster.run_until_idle();
    cluster.replica(A).propose(b"before".to_vec()).unwrap();
    cluster.run_until_idle();
    for learner in [B, C] {
        cluster
            .replica(A)
            .change_membership(MembershipChange::AddLearner(learner))
            .unwrap();
        cluster.run_until_idle();
        cluster.add(learner, RecoveredLog::joining());
        cluster.tick_until(|cluster| cluster.members[&learner].learners == [learner]);
        cluster
            .replica(A)
            .change_membership(MembershipChange::Promote(learner))
            .unwrap();
        cluster.tick_until(|cluster| cluster.members[&learner].voters.contains(&learner));
    }

    cluster.tick_until(|cluster| {
        cluster
            .members
            .values()
            .all(|members| members.voters == [A, B, C])
    });
    cluster
}

#[test]
fn a_new_member_learns_from_a_snapshot_and_is_promoted() {
    let mut cluster = cluster_of_three();
    cluster.replica(A).propose(b"after".to_vec()).unwrap();
    cluster.tick_until(|cluster| cluster.data.values().all(|data| data.len() == 2));
    assert!(
        cluster
            .data
            .values()
            .all(|data| data[..] == [b"before".to_vec(), b"after".to_vec()])
    );
}

#[test]
fn a_leader_transfers_leadership_and_is_removed_by_the_next() {
    let mut cluster = cluster_of_three();
    cluster.replica(A).transfer_leadership(B);
    cluster.tick_until(|cluster| cluster.leader() == Some(B));
    cluster
        .replica(B)
        .change_membership(MembershipChange::Remove(A))
        .unwrap();
    cluster.tick_until(|cluster| cluster.members[&C].voters == [B, C]);
    cluster.replica(B).propose(b"without A".to_vec()).unwrap();
    cluster.tick_until(|cluster| cluster.data[&C].ends_with(&[b"without A".to_vec()]));
    assert_eq!(cluster.leader(), Some(B));
}

#[test]
fn a_leader_that_finds_itself_removed_steps_down() {
    let mut cluster = cluster_of_three();
    cluster
        .replica(A)
        .change_membership(MembershipChange::Remove(B))
        .unwrap();

    // One turn: the entry is sent, and durable at B and C; then A is cut off before it commits.
    cluster.turn();
    cluster.partitioned.insert(A);
    // Just long enough for C to give up on A without a campaign of its own.
    for _ in 0..dagmar_raft::replica::ELECTION_TICKS {
        cluster.replica(B).tick();
        cluster.replica(C).tick();
    }

    cluster.replica(B).campaign();
    cluster.run_until_idle();
    // B won, and committed its own removal.
    assert!(cluster.past_leaders.contains(&B) && !cluster.replicas[&B].is_leader());
    assert_eq!(cluster.members[&B].voters, [A, C]);

    cluster.partitioned.clear();
    cluster.tick_until(|cluster| cluster.members[&A].voters == [A, C]);
    cluster.tick_until(|cluster| cluster.leader().is_some_and(|leader| leader != B));
    let leader = cluster.leader().unwrap();
    cluster
        .replica(leader)
        .propose(b"without B".to_vec())
        .unwrap();
    cluster.tick_until(|cluster| {
        [A, C]
            .iter()
            .all(|id| cluster.data[id].ends_with(&[b"without B".to_vec()]))
    });
}
