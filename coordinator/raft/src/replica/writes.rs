//! Write batching: one write in flight, and the next one being collected.
//!
//! Raft requires its writes to become durable in order. At most one is in flight; later ones are
//! merged, so a slow disk gets few large writes instead of many small ones. A message that promises
//! durability waits for its own write, or for the previous one if it needs none.

use dagmar_types::ids::ReplicaId;

use crate::replica::durable::{HardState, LogEntry, PersistRequest, SnapshotMeta, WriteToken};

/// A message to another replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutgoingMessage {
    pub to: ReplicaId,
    pub bytes: Vec<u8>,
    /// The metadata of the snapshot that the message announces. Send the chunks first and
    /// [report](crate::replica::Replica::report_snapshot) the result, or nothing else is ever sent to that
    /// replica.
    pub snapshot: Option<SnapshotMeta>,
}

#[derive(Debug)]
pub(crate) struct WriteBatcher {
    next: PendingWrite,
    in_flight: Option<InFlightWrite>,
    /// Messages whose writes are durable, and which may be sent now.
    released: Vec<OutgoingMessage>,
    /// The latest hard state; a new commit index alone does not justify a write.
    hard_state: HardState,
    durable_term: u64,
    last_token: u64,
}

/// The write that one `Ready` asks for, and the messages that must wait for it.
#[derive(Debug, Default)]
pub(crate) struct ReadyWrite {
    /// Raft numbers its `Ready`s in ascending order.
    pub(crate) ready_number: u64,
    pub(crate) snapshot: Option<SnapshotMeta>,
    pub(crate) entries: Vec<LogEntry>,
    pub(crate) hard_state: Option<HardState>,
    /// Whether raft needs a write. It needs none if only the commit index has changed.
    pub(crate) must_sync: bool,
    pub(crate) messages: Vec<OutgoingMessage>,
}

/// The merged writes of all `Ready`s since the last write started.
#[derive(Debug, Default)]
struct PendingWrite {
    /// The number of the latest `Ready`.
    ready_number: u64,
    snapshot: Option<SnapshotMeta>,
    entries: Vec<LogEntry>,
    must_sync: bool,
    messages: Vec<OutgoingMessage>,
}

#[derive(Debug)]
struct InFlightWrite {
    token: WriteToken,
    ready_number: u64,
    term: u64,
    installs_snapshot: bool,
    messages: Vec<OutgoingMessage>,
}

/// A finished write.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CompletedWrite {
    /// All `Ready`s up to this number are durable.
    pub(crate) ready_number: u64,
    pub(crate) installed_snapshot: bool,
}

impl WriteBatcher {
    pub(crate) fn new(hard_state: HardState) -> Self {
        WriteBatcher {
            next: PendingWrite::default(),
            in_flight: None,
            released: Vec::new(),
            hard_state,
            durable_term: hard_state.term.0,
            last_token: 0,
        }
    }

    pub(crate) fn push(&mut self, write: ReadyWrite) {
        let next = &mut self.next;
        assert!(
            write.ready_number > next.ready_number,
            "Ready numbers increase"
        );
        next.ready_number = write.ready_number;
        if let Some(snapshot) = write.snapshot {
            // A snapshot replaces everything before it, written or not.
            next.entries.clear();
            next.snapshot = Some(snapshot);
        }

        if let Some(first) = write.entries.first() {
            // New entries replace older ones from the first one's index on.
            let retained = next
                .entries
                .partition_point(|entry| entry.index < first.index);
            next.entries.truncate(retained);
            next.entries.extend(write.entries);
        }

        if let Some(hard_state) = write.hard_state {
            self.hard_state = hard_state;
        }
        next.must_sync |= write.must_sync;
        next.messages.extend(write.messages);
    }

    /// Returns the next write, if none is in flight and one is needed.
    pub(crate) fn start_write(&mut self) -> Option<PersistRequest> {
        if self.in_flight.is_some() || !self.next.must_sync {
            return None;
        }
        let PendingWrite {
            ready_number,
            snapshot,
            entries,
            messages,
            ..
        } = std::mem::take(&mut self.next);

        // `take` has reset the number, which `push` and `release_if_idle` still need.
        self.next.ready_number = ready_number;
        self.last_token += 1;
        let token = WriteToken(self.last_token);
        let installs_snapshot = snapshot.is_some();
        self.in_flight = Some(InFlightWrite {
            token,
            ready_number,
            term: self.hard_state.term.0,
            installs_snapshot,
            messages,
        });
        Some(PersistRequest {
            token,
            snapshot,
            entries,
            hard_state: self.hard_state,
        })
    }

    /// If no write is in flight or needed, releases the waiting messages and returns the number up
    /// to which everything is durable.
    pub(crate) fn release_if_idle(&mut self) -> Option<u64> {
        if self.in_flight.is_some() || self.next.must_sync {
            return None;
        }
        self.released.append(&mut self.next.messages);
        Some(self.next.ready_number)
    }

    pub(crate) fn complete(&mut self, token: WriteToken) -> CompletedWrite {
        let Some(in_flight) = self.in_flight.take_if(|in_flight| in_flight.token == token) else {
            panic!("{token:?} is reported durable but is not in flight");
        };
        self.durable_term = in_flight.term;
        self.released.extend(in_flight.messages);
        CompletedWrite {
            ready_number: in_flight.ready_number,
            installed_snapshot: in_flight.installs_snapshot,
        }
    }

    pub(crate) fn take_released(&mut self) -> Vec<OutgoingMessage> {
        std::mem::take(&mut self.released)
    }

    /// Whether a snapshot from the leader is not yet durable.
    pub(crate) fn is_installing_snapshot(&self) -> bool {
        self.next.snapshot.is_some()
            || self
                .in_flight
                .as_ref()
                .is_some_and(|in_flight| in_flight.installs_snapshot)
    }

    pub(crate) fn is_durable_term(&self, term: u64) -> bool {
        self.durable_term == term
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use dagmar_types::ids::{LogIndex, Term};

    use super::*;
    use crate::replica::durable::EntryKind;

    fn entry(index: u64, term: u64) -> LogEntry {
        let index = LogIndex(index);
        let term = Term(term);
        LogEntry {
            index,
            term,
            kind: EntryKind::Data,
            data: Bytes::new(),
        }
    }

    fn ready_write(ready_number: u64, entries: &[(u64, u64)]) -> ReadyWrite {
        let entries: Vec<_> = entries
            .iter()
            .map(|(index, term)| entry(*index, *term))
            .collect();
        let messages = vec![OutgoingMessage {
            to: ReplicaId(ready_number),
            bytes: Vec::new(),
            snapshot: None,
        }];
        let must_sync = !entries.is_empty();
        ReadyWrite {
            ready_number,
            entries,
            must_sync,
            messages,
            ..ReadyWrite::default()
        }
    }

    fn released(writes: &mut WriteBatcher) -> Vec<u64> {
        writes
            .take_released()
            .iter()
            .map(|message| message.to.0)
            .collect()
    }

    #[test]
    fn writes_queued_during_a_write_are_merged() {
        let mut writes = WriteBatcher::new(HardState::default());
        writes.push(ready_write(1, &[(2, 1)]));
        let first = writes.start_write().unwrap();
        writes.push(ready_write(2, &[(3, 1), (4, 1)]));
        writes.push(ready_write(3, &[]));
        writes.push(ready_write(4, &[(4, 2), (5, 2)]));
        assert_eq!(writes.start_write(), None, "a write is in flight");
        assert!(released(&mut writes).is_empty(), "nothing is durable yet");
        assert_eq!(writes.complete(first.token).ready_number, 1);
        assert_eq!(released(&mut writes), [1]);

        let second = writes.start_write().unwrap();
        assert_eq!(second.entries, [entry(3, 1), entry(4, 2), entry(5, 2)]);
        assert_eq!(writes.complete(second.token).ready_number, 4);
        assert_eq!(released(&mut writes), [2, 3, 4]);
    }

    #[test]
    fn a_message_without_a_write_of_its_own_waits_for_those_before() {
        let mut writes = WriteBatcher::new(HardState::default());
        writes.push(ready_write(1, &[]));
        assert_eq!(writes.release_if_idle(), Some(1));
        assert_eq!(released(&mut writes), [1]);
        writes.push(ready_write(2, &[(2, 1)]));
        let persist = writes.start_write().unwrap();
        writes.push(ready_write(3, &[]));
        assert_eq!(writes.release_if_idle(), None);
        writes.complete(persist.token);
        assert_eq!(released(&mut writes), [2]);
        assert_eq!(writes.release_if_idle(), Some(3));
        assert_eq!(released(&mut writes), [3]);
    }

    #[test]
    fn a_snapshot_replaces_queued_entries() {
        let mut writes = WriteBatcher::new(HardState::default());
        writes.push(ready_write(1, &[(2, 1)]));
        let meta = SnapshotMeta {
            index: LogIndex(9),
            term: Term(2),
            ..Default::default()
        };
        writes.push(ReadyWrite {
            ready_number: 2,
            snapshot: Some(meta.clone()),
            must_sync: true,
            ..ReadyWrite::default()
        });
        assert!(writes.is_installing_snapshot());

        let persist = writes.start_write().unwrap();
        assert_eq!((persist.snapshot, persist.entries), (Some(meta), vec![]));
        assert!(writes.is_installing_snapshot());
        assert!(writes.complete(persist.token).installed_snapshot);
        assert!(!writes.is_installing_snapshot());
    }

    #[test]
    fn a_term_is_durable_with_the_write_that_holds_it_and_not_before() {
        let mut writes = WriteBatcher::new(HardState::default());
        let vote = |ready_number, term| {
            let hard_state = Some(HardState {
                term: Term(term),
                ..HardState::default()
            });
            ReadyWrite {
                ready_number,
                hard_state,
                must_sync: true,
                ..ReadyWrite::default()
            }
        };

        writes.push(vote(1, 2));
        let first = writes.start_write().unwrap();
        writes.push(vote(2, 3));
        writes.complete(first.token);
        assert!(writes.is_durable_term(2) && !writes.is_durable_term(3));

        let second = writes.start_write().unwrap();
        writes.complete(second.token);
        assert!(writes.is_durable_term(3));
    }

    #[test]
    #[should_panic(expected = "is not in flight")]
    fn completing_a_write_twice_panics() {
        let mut writes = WriteBatcher::new(HardState::default());
        writes.push(ready_write(1, &[(2, 1)]));
        let persist = writes.start_write().unwrap();
        writes.complete(persist.token);
        writes.complete(persist.token);
    }
}
