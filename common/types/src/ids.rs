//! A type for every id, so that two kinds of number cannot be confused.
//!
//! A type that ends in `No` is a number or an index within one graph, state or process. One that
//! ends in `Id` names something beyond that, such as a worker across its restarts.

use std::fmt;
use std::sync::Arc;

use bincode::{Decode, Encode};

use crate::error::{Code, Error, sanitize};
use crate::limits::{PIPELINE_NAME_BYTES_MAX, RUN_ID_BYTES_MAX};

/// Declares a number that can only be compared with its own kind.
macro_rules! number {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

number! {
    /// The number of a run in the state, never reused.
    RunNo(u64)
}
number! {
    /// The index of a worker in the state; its durable name is [`WorkerId`].
    WorkerNo(u32)
}
number! {
    /// The index of a section in its graph; 0 is the root.
    SectionNo(u32)
}
number! {
    /// The index of a node in its section, in order of declaration.
    NodeNo(u32)
}
number! {
    /// The index of a frame in the state; those of ended frames are reused.
    FrameNo(u32)
}
number! {
    /// The index of a task in its graph's table; equal tasks share one.
    TaskNo(u32)
}
number! {
    /// The index of a composite in its graph's table.
    CompositeNo(u32)
}
number! {
    /// The index of a wait in its graph's table.
    WaitNo(u32)
}
number! {
    /// The fencing token of a lease: `restore epoch << 48 | counter`. It only grows, so a report
    /// from a lease that has been replaced is recognized by its lower fence.
    Fence(u64)
}
number! {
    /// A session between a worker and a leader: the leader's term << 32 | a counter of that leader.
    Session(u64)
}
number! {
    /// The number of a stream at one of its ends, which distinguishes the current stream from older
    /// ones.
    StreamNo(u64)
}
number! {
    /// A Raft term.
    Term(u64)
}
number! {
    /// An index in the replicated log.
    LogIndex(u64)
}
number! {
    /// Counts the committed changes to a cluster's history of finished runs.
    HistoryPosition(u64)
}
number! {
    /// A member of the coordinator. A new disk makes a new member, so ids are never reused.
    ReplicaId(u64)
}

impl Fence {
    /// Hashes the fence, so that the XOR of several hashes identifies a set of fences.
    pub fn hash(self) -> u64 {
        // SplitMix64. Raw fences would cancel out too easily: 1 ^ 2 ^ 3 is 0.
        let mut x = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        x ^ (x >> 31)
    }
}

/// The durable id of a worker, created with its state directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct WorkerId(pub u128);

impl WorkerId {
    pub fn short(self) -> ShortWorkerId {
        ShortWorkerId(self.0 as u64)
    }
}

/// The half of a [`WorkerId`] that stays the same when its cluster is restored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct ShortWorkerId(pub u64);

/// The id of a cluster, created with its first log; a restored cluster gets a new one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct ClusterId(pub u128);

/// The id of one copy of a log. A replica that returns with another one has lost its votes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StorageId(pub u128);

/// A client's id for one request that changes something, the same in all its retries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct RequestId(pub u128);

/// One lifetime of a worker daemon, made durable before its first hello.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct Incarnation {
    pub number: u64,
    /// The lower 32 bits are random, to distinguish two copies of a worker. The upper 32 bits are
    /// an epoch that stays the same across restarts for as long as the worker's records of started
    /// trials are complete. Epoch 0 promises nothing about the records.
    pub nonce: u64,
}

impl Incarnation {
    /// Whether `current` supersedes this one: it has a higher number, or the same with another
    /// nonce.
    pub fn is_superseded_by(self, current: Incarnation) -> bool {
        if self.number == current.number {
            self.nonce != current.nonce
        } else {
            self.number < current.number
        }
    }

    /// Whether this worker knows every trial that it started in an earlier incarnation.
    pub fn has_records_of(self, earlier: Incarnation) -> bool {
        let epoch = |incarnation: Incarnation| incarnation.nonce >> 32;
        earlier.number < self.number && epoch(self) != 0 && epoch(self) == epoch(earlier)
    }
}

/// The name of a run that people read and type, such as `greedy-yonath-1608`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct RunId(pub Arc<str>);

impl RunId {
    pub fn new(text: &str) -> Self {
        RunId(text.into())
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for RunId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

/// Checks that a run id can serve as a directory name and in references.
pub fn check_run_id(text: &str) -> Result<RunId, Error> {
    let reason = if text.is_empty() {
        "must not be empty".to_owned()
    } else if text.len() > RUN_ID_BYTES_MAX {
        format!("must be at most {RUN_ID_BYTES_MAX} bytes")
    } else if !text.starts_with(|first: char| first.is_ascii_alphanumeric()) {
        "must start with a letter or digit".to_owned()
    } else if let Some(bad) = text
        .chars()
        .find(|c| !c.is_ascii_alphanumeric() && !"-_.".contains(*c))
    {
        format!("must not contain {bad:?}")
    } else {
        return Ok(RunId::new(text));
    };
    Err(Error::new(
        Code::BadRunId,
        format!("invalid run id \"{}\": {reason}", sanitize(text)),
    )
    .with_help("use only letters, digits, `-`, `_` and `.`, as in nightly-2026-11-20"))
}

/// Computes the [`Digest`] of bytes that arrive in pieces.
///
/// It uses aws-lc, whose assembly is also fast on a CPU without SHA instructions.
#[derive(Clone)]
pub struct Sha256(aws_lc_rs::digest::Context);

impl Sha256 {
    pub fn new() -> Self {
        Sha256(aws_lc_rs::digest::Context::new(&aws_lc_rs::digest::SHA256))
    }

    pub fn update(&mut self, bytes: impl AsRef<[u8]>) {
        self.0.update(bytes.as_ref());
    }

    pub fn finish(self) -> Digest {
        let mut digest = Digest::default();
        digest.0.copy_from_slice(self.0.finish().as_ref());
        digest
    }
}

impl Default for Sha256 {
    fn default() -> Self {
        Sha256::new()
    }
}

impl fmt::Debug for Sha256 {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Sha256").finish_non_exhaustive()
    }
}

/// The SHA-256 of canonical bytes: of a graph, a staged blob, a segment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct Digest(pub [u8; 32]);

impl Digest {
    /// The hash of a value's [encoding](crate::encoding).
    pub fn of_encoded(value: &impl Encode) -> Self {
        Digest::of(&crate::encoding::encode(value))
    }

    pub fn of(bytes: &[u8]) -> Self {
        let mut hasher = Sha256::new();
        hasher.update(bytes);
        hasher.finish()
    }

    /// Parses the `Display` form.
    pub fn from_hex(text: &str) -> Option<Self> {
        let digit = |index: usize| char::from(text.as_bytes()[index]).to_digit(16);
        let mut digest = Digest::default();
        if text.len() != 2 * digest.0.len() {
            return None;
        }
        for (index, byte) in digest.0.iter_mut().enumerate() {
            *byte = (digit(2 * index)? << 4 | digit(2 * index + 1)?) as u8;
        }
        Some(digest)
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text: String = self.0.iter().map(|byte| format!("{byte:02x}")).collect();
        match f.precision() {
            Some(digits) => f.write_str(&text[..digits.min(text.len())]),
            None => f.write_str(&text),
        }
    }
}

/// The rule of [`is_pipeline_name`], for messages.
pub const PIPELINE_NAME_RULE: &str =
    "use at most 64 letters, digits, `-`, `_` and `.`, and start with a letter or digit";

/// Whether a pipeline can be deployed under this name, which also starts the ids of its runs.
pub fn is_pipeline_name(name: &str) -> bool {
    name.len() <= PIPELINE_NAME_BYTES_MAX
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_ids_are_validated() {
        for good in ["a", "greedy-yonath-1608", "nightly_2026.11", "7"] {
            assert_eq!(check_run_id(good), Ok(RunId::new(good)));
        }
        let long = "x".repeat(RUN_ID_BYTES_MAX + 1);
        for bad in [
            "", ".", "..", ".hidden", "-x", "a/b", "a b", "a[1]", "@latest", "ä", &long,
        ] {
            assert!(check_run_id(bad).is_err(), "{bad}");
        }
    }
}
