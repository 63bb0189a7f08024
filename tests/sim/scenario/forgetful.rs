//! Three replicas, one of which finds that its disk has lost all acknowledged entries.

use dagmar_common::ids::ReplicaId;
use dagmar_common::time::{BootTime, Now, Span};
use dagmar_coordinator_core::State;
use dagmar_member::{Halt, Member, MemberConfig, MemberOutput, SnapshotPolicy};
use dagmar_replica::{ELECTION_TIMEOUT, Outgoing, Recovered, ReplicaConfig, TICK};

const VOTERS: [ReplicaId; 3] = [ReplicaId(1), ReplicaId(2), ReplicaId(3)];

/// Replicas with a lossless network and instantaneous disks.
struct Cluster {
    members: Vec<Member<(), ()>>,
    now: Now,
    /// Replicas that have halted, and neither send nor receive.
    halted: Vec<ReplicaId>,
}

fn member(place: usize, now: Now) -> Member<(), ()> {
    let id = VOTERS[place];
    let config = MemberConfig {
        replica: ReplicaConfig { id, seed: id.0, boot_nonce: now.boot.0 },
        elect_after: ELECTION_TIMEOUT,
        lost_after: None,
        local_worker: None,
        snapshots: SnapshotPolicy::default(),
    };
    let recovered = Recovered::bootstrap(&VOTERS);
    Member::new(config, recovered, State::new(), now).expect("a new log holds together")
}

impl Cluster {
    fn new() -> Self {
        let now = Now { boot: BootTime(1_000_000), ..Now::default() };
        let members = (0..VOTERS.len()).map(|place| member(place, now)).collect();
        Cluster { members, now, halted: Vec::new() }
    }

    fn passes(&mut self, span: Span) {
        let until = self.now.boot + span;
        while self.now.boot < until {
            self.now.boot = self.now.boot + TICK;
            self.settles();
        }
    }

    /// Runs all replicas until there is nothing to do.
    fn settles(&mut self) {
        loop {
            let sent = (0..VOTERS.len()).flat_map(|place| self.turn(place)).collect::<Vec<_>>();
            if sent.is_empty() {
                return;
            }
            for (from, message) in sent {
                if !self.halted.contains(&message.to) {
                    let to = VOTERS.iter().position(|one| *one == message.to);
                    self.members[to.expect("a voter")].from_peer(from, &message.bytes);
                }
            }
        }
    }

    fn turn(&mut self, place: usize) -> Vec<(ReplicaId, Outgoing)> {
        let mut sent = Vec::new();
        let member = &mut self.members[place];
        while let Some(output) = member.next_output(self.now) {
            match output {
                MemberOutput::ToPeer(message) => sent.push((VOTERS[place], message)),
                MemberOutput::Persist(persist) => member.persisted(self.now, persist.token),
                MemberOutput::Halt(Halt::LostData(_)) => self.halted.push(VOTERS[place]),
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
    cluster.passes(Span::from_secs(1));
    assert!(cluster.members[0].leads());
    cluster.members[1] = member(1, cluster.now);
    cluster.passes(Span::from_secs(1));
    assert_eq!(cluster.halted, [VOTERS[1]], "it goes on as if it had promised nothing");
}
