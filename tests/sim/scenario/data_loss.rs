//! Three replicas, one of which finds that its disk has lost all acknowledged entries.

use dagmar_raft::member::{HaltReason, Member, MemberConfig, MemberOutput, SnapshotPolicy};
use dagmar_raft::replica::{ELECTION_TIMEOUT, OutgoingMessage, RecoveredLog, ReplicaConfig, TICK};
use dagmar_state_machine::State;
use dagmar_types::ids::ReplicaId;
use dagmar_types::time::{BootTime, Now, Span};

const VOTERS: [ReplicaId; 3] = [ReplicaId(1), ReplicaId(2), ReplicaId(3)];

/// Replicas with a lossless network and instantaneous disks.
struct Cluster {
    members: Vec<Member<(), ()>>,
    now: Now,
    /// Replicas that have halted, and neither send nor receive.
    halted: Vec<ReplicaId>,
}

fn new_member(index: usize, now: Now) -> Member<(), ()> {
    let id = VOTERS[index];
    let config = MemberConfig {
        replica: ReplicaConfig {
            id,
            seed: id.0,
            boot_nonce: now.boot.0,
        },
        election_timeout: ELECTION_TIMEOUT,
        lost_after: None,
        local_worker: None,
        snapshots: SnapshotPolicy::default(),
    };
    let recovered = RecoveredLog::bootstrap(&VOTERS);
    Member::new(config, recovered, State::new(), now).expect("a new log is consistent")
}

impl Cluster {
    fn new() -> Self {
        let now = Now {
            boot: BootTime(1_000_000),
            ..Now::default()
        };
        let members = (0..VOTERS.len())
            .map(|index| new_member(index, now))
            .collect();
        Cluster {
            members,
            now,
            halted: Vec::new(),
        }
    }

    fn run_for(&mut self, span: Span) {
        let until = self.now.boot + span;
        while self.now.boot < until {
            self.now.boot = self.now.boot + TICK;
            self.settle();
        }
    }

    /// Runs all replicas until there is nothing to do.
    fn settle(&mut self) {
        loop {
            let sent = (0..VOTERS.len())
                .flat_map(|index| self.step(index))
                .collect::<Vec<_>>();
            if sent.is_empty() {
                return;
            }
            for (from, message) in sent {
                if !self.halted.contains(&message.to) {
                    let to = VOTERS.iter().position(|voter| *voter == message.to);
                    self.members[to.expect("a voter")].on_peer_message(from, &message.bytes);
                }
            }
        }
    }

    fn step(&mut self, index: usize) -> Vec<(ReplicaId, OutgoingMessage)> {
        let mut sent = Vec::new();
        let member = &mut self.members[index];
        while let Some(output) = member.next_output(self.now) {
            match output {
                MemberOutput::ToPeer(message) => sent.push((VOTERS[index], message)),
                MemberOutput::Persist(persist) => member.on_persisted(self.now, persist.token),
                MemberOutput::Halt(HaltReason::LostData(_)) => self.halted.push(VOTERS[index]),
                _ => {}
            }
        }
        sent
    }
}

#[test]
fn a_replica_that_lost_acknowledged_entries_halts() {
    let mut cluster = Cluster::new();
    cluster.members[0].campaign();
    cluster.run_for(Span::from_secs(1));
    assert!(cluster.members[0].is_leader());
    cluster.members[1] = new_member(1, cluster.now);
    cluster.run_for(Span::from_secs(1));
    assert_eq!(
        cluster.halted,
        [VOTERS[1]],
        "the replica that lost data halts"
    );
}
