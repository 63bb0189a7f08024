//! The bytes that a command carries, which may be too many for one entry, and the encoding of the
//! parameters of a submission.

use std::sync::Arc;

use bincode::{Decode, Encode};
use dagmar_types::encoding;
use dagmar_types::ids::Digest;
use dagmar_types::value::Value;

use crate::stored::StoredError;

/// The maximum size of an encoded length.
const LENGTH_BYTES_MAX: usize = 9;

/// Bytes carried inside the command, or staged before it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Payload {
    Inline(Vec<u8>),
    Staged(Digest),
}

/// The bytes at `offset` of a payload. `digest` and `total` describe the whole payload.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct StagedChunk {
    pub part: StagedPart,
    pub digest: Digest,
    pub offset: u64,
    pub total: u64,
    pub bytes: Vec<u8>,
}

/// The parts of a submission that can be staged ahead of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum StagedPart {
    Graph,
    Parameters,
    Steps,
    /// The list that a map iterates over.
    List,
}

impl Payload {
    /// The digest of the bytes, whether inline or staged.
    pub fn digest(&self) -> Digest {
        match self {
            Payload::Inline(bytes) => Digest::of(bytes),
            Payload::Staged(digest) => *digest,
        }
    }

    pub fn staged(&self) -> Option<Digest> {
        match self {
            Payload::Inline(_) => None,
            Payload::Staged(digest) => Some(*digest),
        }
    }

    pub fn estimated_size(&self) -> usize {
        match self {
            Payload::Inline(bytes) => bytes.len(),
            Payload::Staged(_) => 32,
        }
    }
}

/// Encodes the initial values of a submission, sorted by name.
pub fn encode_parameters(parameters: &[(Arc<str>, Value)]) -> Vec<u8> {
    let pairs_bytes_max: usize = parameters
        .iter()
        .map(|(name, value)| name.len() + value.raw_json().len() + 2 * LENGTH_BYTES_MAX)
        .sum();
    let mut out = Vec::with_capacity(LENGTH_BYTES_MAX + pairs_bytes_max);
    encoding::encode_into(&parameters, &mut out);
    out
}

pub fn decode_parameters(bytes: &[u8]) -> Result<Vec<(Arc<str>, Value)>, StoredError> {
    Ok(encoding::decode(bytes)?)
}
