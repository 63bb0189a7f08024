//! The network: messages in flight, partitions, and losses.

use dagmar_raft::replica::SnapshotMeta;
use dagmar_state_machine::command::Command;
use dagmar_state_types::reply::Reply;
use dagmar_types::collections::SortedMap;
use dagmar_types::ids::ReplicaId;
use dagmar_types::time::{BootTime, Span};

use super::clients::{StatusQuery, Ticket};
use crate::disk::Chunks;
use crate::linearizability::ObservedResult;
use crate::random::Random;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Endpoint {
    Node(usize),
    Worker(usize),
    Client(usize),
}

/// An upper bound on the number of endpoints of any kind.
pub const ENDPOINTS_MAX: usize = 16;

/// One process of one replica. Messages addressed to it are not delivered to a later process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProcessId {
    pub node: usize,
    pub incarnation: u64,
    pub replica: ReplicaId,
}

#[derive(Clone, Debug)]
pub enum NetworkMessage {
    Peer {
        from: ProcessId,
        to: ReplicaId,
        bytes: Vec<u8>,
    },
    Snapshot {
        from: ProcessId,
        to: ReplicaId,
        bytes: Vec<u8>,
        meta: SnapshotMeta,
        chunks: Chunks,
    },
    /// The outcome of a snapshot that this process sent.
    SnapshotStatus {
        to: ProcessId,
        peer: ReplicaId,
        durable: bool,
    },
    /// A message of this process was not delivered.
    Unreachable { to: ProcessId, peer: ReplicaId },
    Request {
        ticket: Ticket,
        request: ClientRequest,
    },
    Response {
        ticket: Ticket,
        response: ClientResponse,
    },
}

#[derive(Clone, Debug)]
pub enum ClientRequest {
    Command(Box<Command>),
    Query(StatusQuery),
}

#[derive(Clone, Debug)]
pub enum ClientResponse {
    /// This node is not the leader; the named replica may be.
    NotLeader(Option<ReplicaId>),
    Reply(Reply),
    Status(ObservedResult),
}

#[derive(Debug)]
pub struct InFlightMessage {
    pub from: Endpoint,
    pub to: Endpoint,
    pub payload: NetworkMessage,
}

pub struct Network {
    in_flight: SortedMap<(BootTime, u64), InFlightMessage>,
    sent: u64,
    /// For each pair of endpoints, the time until which messages from the first to the second are
    /// blocked.
    blocked_until: Vec<BootTime>,
    /// The usual delays, in microseconds.
    delays: &'static [u64],
    /// Lost messages per thousand.
    pub loss_per_mille: usize,
    pub duplicates_per_mille: usize,
    /// Messages per thousand that arrive so late that they are stale.
    pub delayed_per_mille: usize,
}

impl Network {
    pub fn draw(random: &mut Random) -> Self {
        let delays: [&[u64]; 3] = [
            &[50, 100, 200],
            &[50, 200, 1_000, 5_000],
            &[500, 2_000, 10_000, 60_000],
        ];
        Network {
            in_flight: SortedMap::new(),
            sent: 0,
            blocked_until: vec![BootTime(0); 9 * ENDPOINTS_MAX * ENDPOINTS_MAX],
            delays: random.pick(&delays),
            loss_per_mille: random.pick(&[0, 0, 5, 50]),
            duplicates_per_mille: random.pick(&[0, 5, 50]),
            delayed_per_mille: random.pick(&[0, 2, 20]),
        }
    }

    /// Ends all partitions, losses and delays.
    pub fn heal(&mut self) {
        self.blocked_until.fill(BootTime(0));
        self.loss_per_mille = 0;
        self.duplicates_per_mille = 0;
        self.delayed_per_mille = 0;
    }

    pub fn delay(&self, random: &mut Random) -> Span {
        if random.chance(self.delayed_per_mille, 1_000) {
            return Span::from_millis(random.pick(&[100, 1_000, 5_000]));
        }
        let delay = random.pick(self.delays);
        Span(delay + random.below(delay as usize) as u64)
    }

    pub fn block(&mut self, from: Endpoint, to: Endpoint, until: BootTime) {
        let index = link_index(from, to);
        self.blocked_until[index] = self.blocked_until[index].max(until);
    }

    /// When the partition between two endpoints ends; None if there is none.
    pub fn partitioned_until(
        &self,
        from: Endpoint,
        to: Endpoint,
        now: BootTime,
    ) -> Option<BootTime> {
        Some(self.blocked_until[link_index(from, to)]).filter(|until| *until > now)
    }

    pub fn send(
        &mut self,
        (from, to): (Endpoint, Endpoint),
        payload: NetworkMessage,
        now: BootTime,
        random: &mut Random,
    ) {
        if matches!(payload, NetworkMessage::Peer { .. })
            && random.chance(self.duplicates_per_mille, 1_000)
        {
            let duplicate = payload.clone();
            let at = now + self.delay(random);
            self.enqueue(
                at,
                InFlightMessage {
                    from,
                    to,
                    payload: duplicate,
                },
            );
        }
        let at = now + self.delay(random);
        self.enqueue(at, InFlightMessage { from, to, payload });
    }

    fn enqueue(&mut self, at: BootTime, message: InFlightMessage) {
        self.sent += 1;
        self.in_flight.insert((at, self.sent), message);
    }

    pub fn next_delivery(&self) -> Option<BootTime> {
        self.in_flight.first_key_value().map(|((at, _), _)| *at)
    }

    /// The next message that is due by now, and true if it arrives.
    pub fn pop_due(
        &mut self,
        now: BootTime,
        random: &mut Random,
    ) -> Option<(InFlightMessage, bool)> {
        let (&(arrival, _), _) = self.in_flight.first_key_value()?;
        if arrival > now {
            return None;
        }
        let (_, message) = self.in_flight.pop_first()?;
        let is_lost = random.chance(self.loss_per_mille, 1_000);
        let is_partitioned = self
            .partitioned_until(message.from, message.to, now)
            .is_some();
        Some((message, !is_lost && !is_partitioned))
    }
}

fn link_index(from: Endpoint, to: Endpoint) -> usize {
    let number = |endpoint| match endpoint {
        Endpoint::Node(index) => index,
        Endpoint::Worker(index) => ENDPOINTS_MAX + index,
        Endpoint::Client(index) => 2 * ENDPOINTS_MAX + index,
    };
    number(from) * 3 * ENDPOINTS_MAX + number(to)
}
