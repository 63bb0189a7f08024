//! The network: messages in flight, partitions, and losses.

use std::collections::BTreeMap;

use dagmar_common::ids::ReplicaId;
use dagmar_common::time::{BootTime, Span};
use dagmar_coordinator_core::command::Command;
use dagmar_coordinator_core::effect::Reply;
use dagmar_replica::SnapshotMeta;

use super::clients::{Look, Ticket};
use crate::disk::Chunks;
use crate::linear::ObservedResult;
use crate::random::Random;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Place {
    Node(usize),
    Worker(usize),
    Client(usize),
}

/// An upper bound on the number of endpoints of any kind.
const PLACES_MAX: usize = 16;

/// One process of one replica. Messages addressed to it are not delivered to a later process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Life {
    pub node: usize,
    pub number: u64,
    pub replica: ReplicaId,
}

#[derive(Clone, Debug)]
pub enum NetworkMessage {
    Peer {
        from: Life,
        to: ReplicaId,
        bytes: Vec<u8>,
    },
    Snapshot {
        from: Life,
        to: ReplicaId,
        bytes: Vec<u8>,
        meta: SnapshotMeta,
        chunks: Chunks,
    },
    /// The outcome of a snapshot that this process sent.
    Reported {
        to: Life,
        about: ReplicaId,
        durable: bool,
    },
    /// A message of this process was not delivered.
    Unreachable {
        to: Life,
        about: ReplicaId,
    },
    Asked {
        ticket: Ticket,
        what: Asked,
    },
    Answered {
        ticket: Ticket,
        answer: Answer,
    },
}

#[derive(Clone, Debug)]
pub enum Asked {
    Command(Box<Command>),
    Look(Look),
}

#[derive(Clone, Debug)]
pub enum Answer {
    /// This node is not the leader; the named replica may be.
    NotHere(Option<ReplicaId>),
    Reply(Reply),
    ObservedResult(ObservedResult),
}

#[derive(Debug)]
pub struct InFlightMessage {
    pub from: Place,
    pub to: Place,
    pub payload: NetworkMessage,
}

pub struct Network {
    flights: BTreeMap<(BootTime, u64), InFlightMessage>,
    sent: u64,
    /// For each pair of endpoints, the time until which messages from the first to the second are
    /// blocked.
    cut: Vec<BootTime>,
    /// The usual delays, in microseconds.
    delays: &'static [u64],
    /// Lost messages per thousand.
    pub loses: usize,
    pub doubles: usize,
    /// Messages per thousand that arrive so late that they are stale.
    pub strays: usize,
}

impl Network {
    pub fn draw(random: &mut Random) -> Self {
        let delays: [&[u64]; 3] =
            [&[50, 100, 200], &[50, 200, 1_000, 5_000], &[500, 2_000, 10_000, 60_000]];
        Network {
            flights: BTreeMap::new(),
            sent: 0,
            cut: vec![BootTime(0); 9 * PLACES_MAX * PLACES_MAX],
            delays: random.pick(&delays),
            loses: random.pick(&[0, 0, 5, 50]),
            doubles: random.pick(&[0, 5, 50]),
            strays: random.pick(&[0, 2, 20]),
        }
    }

    /// Ends all partitions, losses and delays.
    pub fn heal(&mut self) {
        self.cut.fill(BootTime(0));
        (self.loses, self.doubles, self.strays) = (0, 0, 0);
    }

    pub fn delay(&self, random: &mut Random) -> Span {
        if random.chance(self.strays, 1_000) {
            return Span::from_millis(random.pick(&[100, 1_000, 5_000]));
        }
        let delay = random.pick(self.delays);
        Span(delay + random.below(delay as usize) as u64)
    }

    pub fn cut(&mut self, from: Place, to: Place, until: BootTime) {
        let place = link(from, to);
        self.cut[place] = self.cut[place].max(until);
    }

    /// When the partition between two endpoints ends; None if there is none.
    pub fn cut_until(&self, from: Place, to: Place, now: BootTime) -> Option<BootTime> {
        Some(self.cut[link(from, to)]).filter(|until| *until > now)
    }

    pub fn send(
        &mut self,
        (from, to): (Place, Place),
        payload: NetworkMessage,
        now: BootTime,
        random: &mut Random,
    ) {
        if matches!(payload, NetworkMessage::Peer { .. }) && random.chance(self.doubles, 1_000) {
            let twin = payload.clone();
            let at = now + self.delay(random);
            self.fly(at, InFlightMessage { from, to, payload: twin });
        }
        let at = now + self.delay(random);
        self.fly(at, InFlightMessage { from, to, payload });
    }

    fn fly(&mut self, at: BootTime, flight: InFlightMessage) {
        self.sent += 1;
        self.flights.insert((at, self.sent), flight);
    }

    pub fn arrives_at(&self) -> Option<BootTime> {
        self.flights.first_key_value().map(|((at, _), _)| *at)
    }

    /// The next message that is due by now, and true if it arrives.
    pub fn next(&mut self, now: BootTime, random: &mut Random) -> Option<(InFlightMessage, bool)> {
        let first = self.flights.first_entry().filter(|first| first.key().0 <= now)?;
        let flight = first.remove();
        let lost = random.chance(self.loses, 1_000);
        let is_cut = self.cut_until(flight.from, flight.to, now).is_some();
        Some((flight, !lost && !is_cut))
    }
}

fn link(from: Place, to: Place) -> usize {
    let number = |place| match place {
        Place::Node(at) => at,
        Place::Worker(at) => PLACES_MAX + at,
        Place::Client(at) => 2 * PLACES_MAX + at,
    };
    number(from) * 3 * PLACES_MAX + number(to)
}
