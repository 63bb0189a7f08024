//! Messages between replicas: bytes that are parsed and checked before raft sees them.
//!
//! Raft trusts its peers and panics on impossible messages, so these are refused here.

use dagmar_types::ids::{LogIndex, ReplicaId, Term};
use protobuf::Message as _;
use raft::eraftpb::{ConfChange, Entry, EntryType, Message, MessageType};
use raft::raw_node::is_local_msg;
use thiserror::Error;

use crate::replica::durable::SnapshotMeta;
use crate::replica::membership::Membership;

/// The largest message that is parsed. Appends carry 64 KiB of entries, or one entry.
pub const MESSAGE_BYTES_MAX: usize = 8 << 20;
/// The largest accepted term. Terms are packed into 32 bits of a session's number; real ones stay
/// far below.
const TERM_MAX: u64 = u32::MAX as u64;
/// The largest accepted index; real ones stay far below, and sums of larger ones could overflow.
const INDEX_MAX: u64 = 1 << 62;
const CONTEXT_BYTES_MAX: usize = 64;

#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ReceiveError {
    /// Drop the message and count it.
    #[error("rejected a message from replica {from}: {reason}")]
    Refused {
        from: ReplicaId,
        reason: &'static str,
    },
    /// Halt: continuing would violate this replica's acknowledgements.
    #[error(
        "this replica lost data that it had acknowledged: the log ends at {last}, but entry \
         {acknowledged} was reported as durable. Remove replica {id} from the cluster and add a \
         new one with an empty directory"
    )]
    LostData {
        id: ReplicaId,
        last: LogIndex,
        acknowledged: LogIndex,
    },
}

/// The metadata of the snapshot that a message announces. The chunks must be durable locally before
/// the message is [received](crate::replica::Replica::receive_snapshot).
pub fn announced_snapshot(bytes: &[u8]) -> Option<SnapshotMeta> {
    let message = Message::parse_from_bytes(bytes).ok()?;
    snapshot_meta(&message)
}

pub(crate) fn snapshot_meta(message: &Message) -> Option<SnapshotMeta> {
    if message.get_msg_type() != MessageType::MsgSnapshot {
        return None;
    }
    let metadata = message.get_snapshot().get_metadata();
    let membership = Membership::from_raft(metadata.get_conf_state())?;
    let index = LogIndex(metadata.index);
    let term = Term(metadata.term);
    let is_valid = metadata.index > 0 && metadata.term > 0 && !membership.voters.is_empty();
    is_valid.then_some(SnapshotMeta {
        index,
        term,
        membership,
    })
}

/// Parses a message from `from` to `to`, and refuses it if no peer may send it.
pub(crate) fn parse(from: ReplicaId, to: ReplicaId, bytes: &[u8]) -> Result<Message, ReceiveError> {
    let refuse = |reason| Err(ReceiveError::Refused { from, reason });
    if bytes.len() > MESSAGE_BYTES_MAX {
        return refuse("larger than 8 MiB");
    }
    let Ok(message) = Message::parse_from_bytes(bytes) else {
        return refuse("not a Raft message");
    };
    match validate(from, to, &message) {
        Ok(()) => Ok(message),
        Err(reason) => refuse(reason),
    }
}

fn validate(from: ReplicaId, to: ReplicaId, message: &Message) -> Result<(), &'static str> {
    let kind = message.get_msg_type();
    if message.from != from.0 || message.to != to.0 || from == to {
        return Err("wrong sender or receiver");
    }
    if is_local_msg(kind) {
        return Err("local-only message type");
    }

    // Followers never forward proposals: the answer would be lost on the way back.
    if matches!(
        kind,
        MessageType::MsgPropose | MessageType::MsgTransferLeader
    ) {
        return Err("forwarded proposal");
    }

    // raft-rs forwards a follower's read without a term. Every other message has one.
    let is_term_valid = match kind {
        MessageType::MsgReadIndex => message.term == 0,
        _ => (1..=TERM_MAX).contains(&message.term),
    };
    if !is_term_valid {
        return Err("invalid term");
    }
    let numbers = [message.index, message.commit, message.reject_hint];
    if numbers.into_iter().any(|number| number > INDEX_MAX) {
        return Err("invalid index");
    }

    match kind {
        MessageType::MsgAppend => validate_entries(message),
        MessageType::MsgReadIndex | MessageType::MsgReadIndexResp => validate_read(message),
        MessageType::MsgSnapshot if snapshot_meta(message).is_none() => {
            Err("snapshot without metadata")
        }
        MessageType::MsgSnapshot if message.get_snapshot().get_metadata().term > message.term => {
            Err("snapshot from a later term")
        }
        _ if !message.entries.is_empty() => Err("unexpected entries"),
        _ => Ok(()),
    }
}

fn validate_entries(message: &Message) -> Result<(), &'static str> {
    // An append names the index and the term of the entry before its first one.
    let mut previous_index = message.index;
    let mut previous_term = message.log_term;
    for entry in message.get_entries() {
        let is_term_valid = entry.term != 0 && (previous_term..=message.term).contains(&entry.term);
        if entry.index != previous_index + 1 || !is_term_valid {
            return Err("entries out of order");
        }
        previous_index = entry.index;
        previous_term = entry.term;
        if !is_supported_entry(entry) {
            return Err("unsupported entry type");
        }
    }
    Ok(())
}

/// raft-rs sends the context of a read as the data of a single entry.
fn validate_read(message: &Message) -> Result<(), &'static str> {
    let [entry] = message.get_entries() else {
        return Err("read request without a context");
    };
    if entry.data.len() > CONTEXT_BYTES_MAX {
        return Err("read context too large");
    }
    Ok(())
}

fn is_supported_entry(entry: &Entry) -> bool {
    entry.context.is_empty()
        && match entry.get_entry_type() {
            EntryType::EntryNormal => true,
            EntryType::EntryConfChange => ConfChange::parse_from_bytes(&entry.data).is_ok(),
            EntryType::EntryConfChangeV2 => false,
        }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn append(indexes: &[(u64, u64)]) -> Message {
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgAppend);
        message.from = 2;
        message.to = 1;
        message.term = 3;
        message.index = 10;
        message.log_term = 2;
        let entry = |&(index, term): &(u64, u64)| Entry {
            index,
            term,
            ..Entry::default()
        };
        message.set_entries(indexes.iter().map(entry).collect::<Vec<_>>().into());
        message
    }

    fn check(message: &Message, expected: Option<&str>) {
        let bytes = message.write_to_bytes().unwrap();
        let actual = parse(ReplicaId(2), ReplicaId(1), &bytes)
            .err()
            .map(|error| error.to_string());
        match expected {
            None => assert_eq!(actual, None),
            Some(reason) => {
                assert!(
                    actual.as_ref().is_some_and(|text| text.contains(reason)),
                    "{actual:?}"
                )
            }
        }
    }

    #[test]
    fn invalid_messages_are_refused() {
        check(&append(&[(11, 2), (12, 3)]), None);
        check(&append(&[(12, 2)]), Some("out of order"));
        check(&append(&[(11, 1)]), Some("out of order"));
        check(&append(&[(11, 4)]), Some("out of order"));
        check(
            &Message {
                to: 3,
                ..append(&[])
            },
            Some("wrong sender or receiver"),
        );
        check(
            &Message {
                from: 3,
                ..append(&[])
            },
            Some("wrong sender or receiver"),
        );
        check(
            &Message {
                term: 0,
                ..append(&[])
            },
            Some("term"),
        );
        check(
            &Message {
                term: 1 << 40,
                ..append(&[])
            },
            Some("term"),
        );
        check(
            &Message {
                index: u64::MAX,
                ..append(&[])
            },
            Some("index"),
        );
        for (kind, reason) in [
            (MessageType::MsgHup, "local-only"),
            (MessageType::MsgPropose, "forwarded"),
            (MessageType::MsgReadIndexResp, "context"),
            (MessageType::MsgSnapshot, "metadata"),
        ] {
            let mut message = append(&[]);
            message.set_msg_type(kind);
            check(&message, Some(reason));
        }

        let mut message = append(&[(11, 2)]);
        message.set_msg_type(MessageType::MsgHeartbeat);
        check(&message, Some("unexpected entries"));
        let mut joint = append(&[(11, 2)]);
        joint.mut_entries()[0].set_entry_type(EntryType::EntryConfChangeV2);
        check(&joint, Some("unsupported entry"));
    }

    #[test]
    fn malformed_bytes_are_refused() {
        let open = |bytes: &[u8]| parse(ReplicaId(2), ReplicaId(1), bytes);
        assert!(open(b"\xff\xff\xff").is_err());
        assert!(open(&vec![0; MESSAGE_BYTES_MAX + 1]).is_err());
        assert_eq!(announced_snapshot(b"\xff"), None);
    }
}
