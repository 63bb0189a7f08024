//! Remembers which objects below a URL have been seen, so that each version is new only once.

use std::fmt;

use bincode::{Decode, Encode};
use dagmar_types::collections::SortedSet;
use dagmar_types::ids::Digest;
use dagmar_types::time::{Span, WallTime};

/// How far the clock of a bucket may be behind that of the leader at a deploy.
const CLOCK_MARGIN: Span = Span::from_secs(15 * 60);
/// The most ids in a baseline: the watch with the objects that exist at a deploy. It has to fit
/// into one command.
const BASELINE_MAX: usize = 20_000;
/// The bits of an id that hold the hash. The 40 above them hold seconds since 1970.
const HASH_BITS: u32 = 88;

/// One version of an object. Ids sort by modification time, so old ones are easy to forget.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct ObjectId(u128);

/// Identifies an object across its versions, in less memory than its URL.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(super) struct UrlHash([u8; 8]);

impl UrlHash {
    pub fn of(url: &str) -> Self {
        let digest = Digest::of(url.as_bytes());
        UrlHash(std::array::from_fn(|index| digest.0[index]))
    }
}

/// The objects that are not new: those modified before `since`, and those in `seen`.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ObjectWatch {
    pub since: WallTime,
    pub seen: SortedSet<ObjectId>,
}

impl ObjectId {
    /// `version` is any text that changes when the object is replaced.
    pub fn new(path: &str, version: &str, modified: WallTime) -> Self {
        let digest = Digest::of(format!("{path}\0{version}").as_bytes());
        let bytes = digest.0.iter().take(HASH_BITS as usize / 8);
        let hash = bytes.fold(0, |hash, byte| hash << 8 | u128::from(*byte));
        ObjectId(Self::first_at(modified).0 | hash)
    }

    pub(super) fn parse(text: &str) -> Option<Self> {
        u128::from_str_radix(text, 16).ok().map(ObjectId)
    }

    /// The lowest id of an object that was modified in the same second as `time`.
    fn first_at(time: WallTime) -> Self {
        let seconds = (time.0 / 1_000_000).clamp(0, (1 << (u128::BITS - HASH_BITS)) - 1);
        ObjectId((seconds as u128) << HASH_BITS)
    }

    /// The modification time, rounded down to a second.
    pub(super) fn modified(self) -> WallTime {
        WallTime((self.0 >> HASH_BITS) as i64 * 1_000_000)
    }
}

impl fmt::Display for ObjectId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl ObjectWatch {
    /// A watch for a deploy at `now`. It reaches a little into the past, in case the bucket's clock
    /// is behind. Existing objects from that margin count as new until they are passed to
    /// [`Self::with_existing`].
    pub fn starting_at(now: WallTime) -> Self {
        ObjectWatch {
            since: now.minus(CLOCK_MARGIN),
            seen: SortedSet::new(),
        }
    }

    /// Adds the objects that exist at a deploy.
    pub fn with_existing(mut self, objects: impl IntoIterator<Item = ObjectId>) -> Self {
        self.seen.extend(objects);
        // Too many for one command: move `since` past the oldest, which then need no ids.
        if let Some(excess) = self.seen.iter().nth_back(BASELINE_MAX) {
            self.forget_before(excess.modified().plus(Span::from_secs(1)));
        }
        self
    }

    pub fn is_new(&self, id: ObjectId) -> bool {
        id >= ObjectId::first_at(self.since) && !self.seen.contains(&id)
    }

    pub(super) fn forget_before(&mut self, time: WallTime) {
        self.since = self.since.max(time);
        self.seen = self.seen.split_off(&ObjectId::first_at(self.since));
    }
}
