//! The on-disk formats of the log, its snapshots and its watermark. No other file knows them.
//!
//! Numbers are little-endian.

use bytes::Bytes;
use dagmar_raft::replica::durable::EntryKind;
use dagmar_raft::replica::{HardState, LogEntry, Membership, SnapshotMeta};
use dagmar_storage::older_formats;
use dagmar_types::envelope::{self, EnvelopeError, EnvelopeKind, VersionMismatch};
use dagmar_types::ids::{ClusterId, Digest, LogIndex, ReplicaId, StorageId, Term};

/// The version of all these formats. It also stands for a whole data directory, backup or store, so
/// raise it whenever those of an earlier build become unreadable.
pub(super) const VERSION: u16 = 12;
/// The largest plausible number of members of one kind; more means damage.
const MEMBERS_MAX: u32 = 1_000;

/// The owner of a log. A replica that finds another storage id than its own has lost its disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogOwner {
    pub cluster: ClusterId,
    pub replica: ReplicaId,
    pub storage: StorageId,
}

/// The hard state, and the extent of the log after this write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct LogState {
    pub(super) hard_state: HardState,
    /// The number of writes so far. Unlike an index, it never decreases.
    pub(super) sequence: u64,
    /// The log holds all entries from `first` to `last`, or it is damaged. In an empty log,
    /// `last` is `first - 1`.
    pub(super) first: LogIndex,
    pub(super) last: LogIndex,
}

/// The owner of a log, and its base snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct LogBase {
    pub(super) owner: LogOwner,
    pub(super) base: SnapshotMeta,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SnapshotFooter {
    pub(super) cluster: ClusterId,
    pub(super) meta: SnapshotMeta,
    pub(super) chunks: u32,
    pub(super) bytes: u64,
    pub(super) digest: Digest,
}

/// The furthest write that was ever acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Watermark {
    pub(super) storage: StorageId,
    pub(super) sequence: u64,
    pub(super) last: LogIndex,
}

/// A record that is stored in an envelope, which adds a kind, a version and a checksum. `write` and
/// `read` convert the bare body, while `seal` and `open` include the envelope.
pub(super) trait StoredRecord: Sized {
    const KIND: EnvelopeKind;
    fn write(&self, out: &mut Vec<u8>);
    fn read(reader: &mut Reader<'_>) -> Option<Self>;

    fn seal(&self) -> Vec<u8> {
        let mut body = Vec::new();
        self.write(&mut body);
        envelope::seal(Self::KIND, VERSION, &body)
    }

    fn open(bytes: &[u8]) -> Result<Self, EnvelopeError> {
        let body = envelope::open(Self::KIND, VERSION, bytes)?;

        let mut reader = Reader(body);
        // A valid envelope with an invalid body: the format changed without a version bump.
        match Self::read(&mut reader) {
            Some(record) if reader.0.is_empty() => Ok(record),
            _ => Err(EnvelopeError::BadMagic),
        }
    }
}

impl StoredRecord for LogState {
    const KIND: EnvelopeKind = EnvelopeKind::HardState;

    fn write(&self, out: &mut Vec<u8>) {
        let HardState { term, vote, commit } = self.hard_state;
        // No replica has the id 0, which therefore stands for "no vote".
        let vote = vote.map_or(0, |id| id.0);
        for number in [
            term.0,
            vote,
            commit.0,
            self.sequence,
            self.first.0,
            self.last.0,
        ] {
            put_u64(out, number);
        }
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        let term = Term(reader.u64()?);
        let vote = Some(ReplicaId(reader.u64()?)).filter(|id| id.0 != 0);
        let hard_state = HardState {
            term,
            vote,
            commit: LogIndex(reader.u64()?),
        };
        let sequence = reader.u64()?;
        let first = LogIndex(reader.u64()?);
        let last = LogIndex(reader.u64()?);
        Some(LogState {
            hard_state,
            sequence,
            first,
            last,
        })
    }
}

impl StoredRecord for LogBase {
    const KIND: EnvelopeKind = EnvelopeKind::Membership;

    fn write(&self, out: &mut Vec<u8>) {
        let LogOwner {
            cluster,
            replica,
            storage,
        } = self.owner;
        out.extend_from_slice(&cluster.0.to_le_bytes());
        put_u64(out, replica.0);
        out.extend_from_slice(&storage.0.to_le_bytes());
        put_meta(out, &self.base);
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        let cluster = ClusterId(reader.u128()?);
        let replica = ReplicaId(reader.u64()?);
        let storage = StorageId(reader.u128()?);
        Some(LogBase {
            owner: LogOwner {
                cluster,
                replica,
                storage,
            },
            base: reader.meta()?,
        })
    }
}

impl StoredRecord for SnapshotFooter {
    const KIND: EnvelopeKind = EnvelopeKind::SnapshotFooter;

    fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.cluster.0.to_le_bytes());
        put_meta(out, &self.meta);
        out.extend_from_slice(&self.chunks.to_le_bytes());
        put_u64(out, self.bytes);
        out.extend_from_slice(&self.digest.0);
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        let cluster = ClusterId(reader.u128()?);
        let meta = reader.meta()?;
        let chunks = reader.u32()?;
        let bytes = reader.u64()?;
        Some(SnapshotFooter {
            cluster,
            meta,
            chunks,
            bytes,
            digest: Digest(reader.array()?),
        })
    }
}

impl StoredRecord for Watermark {
    const KIND: EnvelopeKind = EnvelopeKind::Watermark;

    fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.storage.0.to_le_bytes());
        put_u64(out, self.sequence);
        put_u64(out, self.last.0);
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        let storage = StorageId(reader.u128()?);
        Some(Watermark {
            storage,
            sequence: reader.u64()?,
            last: LogIndex(reader.u64()?),
        })
    }
}

/// Replaces the contents of `out` by the entry in its envelope. `body` is scratch space.
pub(super) fn seal_entry(entry: &LogEntry, body: &mut Vec<u8>, out: &mut Vec<u8>) {
    body.clear();
    put_u64(body, entry.index.0);
    put_u64(body, entry.term.0);
    body.push(entry.kind as u8);
    body.extend_from_slice(&entry.data);
    out.clear();
    envelope::seal_into(EnvelopeKind::LogEntry, VERSION, body, out);
}

pub(super) fn open_entry(bytes: &[u8]) -> Result<LogEntry, EnvelopeError> {
    let body = envelope::open(EnvelopeKind::LogEntry, VERSION, bytes)?;
    read_entry(&mut Reader(body)).ok_or(EnvelopeError::BadMagic)
}

fn read_entry(reader: &mut Reader<'_>) -> Option<LogEntry> {
    let index = LogIndex(reader.u64()?);
    let term = Term(reader.u64()?);
    let kind = EntryKind::from_number(u8::from_le_bytes(reader.array()?))?;
    Some(LogEntry {
        index,
        term,
        kind,
        data: Bytes::copy_from_slice(reader.0),
    })
}

/// Encodes a numbered chunk, so that one in the wrong place is noticed.
pub(super) fn seal_chunk(number: u32, chunk: &[u8], body: &mut Vec<u8>, out: &mut Vec<u8>) {
    body.clear();
    body.extend_from_slice(&number.to_le_bytes());
    body.extend_from_slice(chunk);
    out.clear();
    envelope::seal_into(EnvelopeKind::SnapshotChunk, VERSION, body, out);
}

/// Some if an older version has written this file of a snapshot, such as a backup.
pub fn older_snapshot_version(file: &[u8]) -> Option<VersionMismatch> {
    older_formats::older_version(EnvelopeKind::SnapshotChunk, VERSION, file)
}

pub(super) fn open_chunk(number: u32, bytes: &[u8]) -> Result<&[u8], EnvelopeError> {
    let body = envelope::open(EnvelopeKind::SnapshotChunk, VERSION, bytes)?;
    let mut reader = Reader(body);
    match reader.u32() {
        Some(found) if found == number => Ok(reader.0),
        _ => Err(EnvelopeError::BadMagic),
    }
}

fn put_u64(out: &mut Vec<u8>, number: u64) {
    out.extend_from_slice(&number.to_le_bytes());
}

fn put_meta(out: &mut Vec<u8>, meta: &SnapshotMeta) {
    put_u64(out, meta.index.0);
    put_u64(out, meta.term.0);
    for members in [&meta.membership.voters, &meta.membership.learners] {
        out.extend_from_slice(&(members.len() as u32).to_le_bytes());
        for id in members {
            put_u64(out, id.0);
        }
    }
}

/// The unread rest of a body.
pub(super) struct Reader<'a>(&'a [u8]);

impl Reader<'_> {
    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (bytes, rest) = self.0.split_first_chunk::<N>()?;
        self.0 = rest;
        Some(*bytes)
    }

    fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_le_bytes)
    }

    fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_le_bytes)
    }

    fn u128(&mut self) -> Option<u128> {
        self.array().map(u128::from_le_bytes)
    }

    fn members(&mut self) -> Option<Vec<ReplicaId>> {
        let count = self.u32().filter(|count| *count <= MEMBERS_MAX)?;
        (0..count).map(|_| self.u64().map(ReplicaId)).collect()
    }

    fn meta(&mut self) -> Option<SnapshotMeta> {
        let index = LogIndex(self.u64()?);
        let term = Term(self.u64()?);
        let membership = Membership {
            voters: self.members()?,
            learners: self.members()?,
        };
        Some(SnapshotMeta {
            index,
            term,
            membership,
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::fmt::Debug;

    use super::*;

    fn check<F: StoredRecord + PartialEq + Debug>(record: &F, golden: &str) {
        let sealed = dagmar_support::golden::frozen(golden, &record.seal());
        assert_eq!(F::open(&sealed).as_ref(), Ok(record));
        let mut body = Vec::new();
        record.write(&mut body);
        body.push(0);
        let longer = envelope::seal(F::KIND, VERSION, &body);
        assert!(F::open(&longer).is_err(), "a byte too many");
        let shorter = envelope::seal(F::KIND, VERSION, &body[..body.len() - 2]);
        assert!(F::open(&shorter).is_err(), "a byte too few");
    }

    fn meta() -> SnapshotMeta {
        let membership = Membership {
            voters: vec![ReplicaId(1), ReplicaId(2)],
            learners: vec![ReplicaId(3)],
        };
        SnapshotMeta {
            index: LogIndex(0x1122),
            term: Term(7),
            membership,
        }
    }

    #[test]
    fn the_log_state_matches_the_golden_file() {
        let vote = Some(ReplicaId(2));
        let hard_state = HardState {
            term: Term(7),
            vote,
            commit: LogIndex(0x1122),
        };
        let first = LogIndex(3);
        let last = LogIndex(0x1133);
        check(
            &LogState {
                hard_state,
                sequence: 99,
                first,
                last,
            },
            "raft-state-v12.bin",
        );
    }

    #[test]
    fn the_log_base_matches_the_golden_file() {
        let owner = LogOwner {
            cluster: ClusterId(5),
            replica: ReplicaId(2),
            storage: StorageId(6),
        };
        check(
            &LogBase {
                owner,
                base: meta(),
            },
            "raft-base-v12.bin",
        );
    }

    #[test]
    fn the_snapshot_footer_matches_the_golden_file() {
        let digest = Digest([0xab; 32]);
        let footer = SnapshotFooter {
            cluster: ClusterId(5),
            meta: meta(),
            chunks: 3,
            bytes: 4_000,
            digest,
        };
        check(&footer, "raft-snapshot-footer-v12.bin");
    }

    #[test]
    fn the_watermark_matches_the_golden_file() {
        let storage = StorageId(6);
        let last = LogIndex(0x1133);
        check(
            &Watermark {
                storage,
                sequence: 99,
                last,
            },
            "raft-watermark-v12.bin",
        );
    }

    #[test]
    fn entry_and_chunk_match_the_golden_files() {
        let entry = LogEntry {
            index: LogIndex(0x1122),
            term: Term(7),
            kind: EntryKind::MembershipChange,
            data: Bytes::from_static(b"data"),
        };
        let mut body = Vec::new();
        let mut sealed = Vec::new();
        seal_entry(&entry, &mut body, &mut sealed);
        let golden = dagmar_support::golden::frozen("raft-entry-v12.bin", &sealed);
        assert_eq!(open_entry(&golden).unwrap(), entry);
        assert!(
            open_entry(&envelope::seal(
                EnvelopeKind::LogEntry,
                VERSION,
                &body[..16]
            ))
            .is_err()
        );

        body[16] = 2;
        assert!(open_entry(&envelope::seal(EnvelopeKind::LogEntry, VERSION, &body)).is_err());
        seal_chunk(3, b"chunk", &mut body, &mut sealed);
        let golden = dagmar_support::golden::frozen("raft-snapshot-chunk-v12.bin", &sealed);
        assert_eq!(open_chunk(3, &golden).unwrap(), b"chunk");
        assert!(open_chunk(4, &sealed).is_err(), "wrong chunk number");
    }
}
