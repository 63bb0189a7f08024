//! Staged payloads of submissions: chunks as they arrive, and graphs validated incrementally.
//!
//! A payload that is too large for one log entry arrives in chunks over several entries, and a
//! later command names it by its digest. This is unrelated to the staging of input files on a
//! worker.

use std::sync::Arc;

use dagmar_state_types::payload::{Payload, StagedChunk, StagedPart};
use dagmar_types::collections::SortedMap;
use dagmar_types::graph::{DecodeError, GraphAssembler};
use dagmar_types::ids::Digest;
use dagmar_types::time::{LogTime, Span};
use thiserror::Error;

use super::footprint;
use super::graph::DecodedGraph;

#[derive(Debug, Default)]
pub struct Staging {
    pub payloads: SortedMap<Digest, StagedPayload>,
}

#[derive(Debug)]
pub struct StagedPayload {
    pub(crate) part: StagedPart,
    /// The length of the whole payload in bytes, and how many of them have arrived.
    pub(crate) total: u64,
    pub(crate) received: u64,
    pub(crate) chunks: Vec<Arc<[u8]>>,
    pub(crate) touched_at: LogTime,
    pub(crate) phase: StagingPhase,
    /// The graph as far as it is decoded and checked. Derived from chunks and phase: a restored
    /// state rebuilds it, so snapshots need not hold it.
    pub(crate) assembler: Option<Box<GraphAssembler>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StagingPhase {
    Receiving,
    /// All chunks have arrived; `done` units of validation are complete.
    Validating {
        done: u64,
    },
    Complete,
    /// The payload is not a valid graph.
    Invalid {
        reason: String,
    },
}

/// Why a chunk was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChunkError {
    /// The payload needs at least this many bytes, and has been dropped.
    Full { needed: u64 },
    /// An earlier chunk is missing: the client has to start again.
    Gap,
}

/// Why a payload is not a valid graph.
#[derive(Debug, Error)]
pub enum GraphError {
    #[error(transparent)]
    Decode(DecodeError),
    /// An earlier entry has found the defect, and the state keeps only its text.
    #[error("{reason}")]
    Rejected { reason: String },
}

impl Staging {
    /// Appends the part of a chunk that is still missing. Duplicate chunks are harmless, as are
    /// chunks of another size from a client that gave up. The footprint grows by at most `room`.
    /// A graph is invalid if it needs a higher rule level than `level`.
    pub fn add(
        &mut self,
        now: LogTime,
        chunk: StagedChunk,
        level: u32,
        mut room: u64,
    ) -> Result<(), ChunkError> {
        let StagedChunk {
            digest,
            part,
            offset,
            total,
            mut bytes,
        } = chunk;
        if !self.payloads.contains_key(&digest) {
            if offset > 0 {
                return Err(ChunkError::Gap);
            }
            // The first chunk reserves room for all the encoded bytes.
            let needed = encoded_footprint(total);
            room = room
                .checked_sub(needed)
                .ok_or(ChunkError::Full { needed })?;
        }

        let staged = self
            .payloads
            .entry(digest)
            .or_insert_with(|| StagedPayload::new(part, total, now));
        staged.touched_at = now;
        let end = offset.saturating_add(bytes.len() as u64);
        if end <= staged.received {
            return Ok(());
        }
        if offset > staged.received
            || end > staged.total
            || (part, total) != (staged.part, staged.total)
        {
            return Err(ChunkError::Gap);
        }

        // Skip the part that overlaps earlier chunks.
        bytes.drain(..(staged.received - offset) as usize);
        let added = staged.add(bytes, level, room);
        if added.is_err() {
            self.payloads.remove(&digest);
        }
        added
    }

    pub fn footprint(&self) -> u64 {
        self.payloads.values().map(StagedPayload::footprint).sum()
    }

    /// Decodes the staged graphs after a restore. This cannot wait until they are needed: they count
    /// towards the footprint, on which all replicas must agree.
    pub fn rebuild_assemblers(&mut self) {
        for staged in self.payloads.values_mut() {
            if staged.part == StagedPart::Graph {
                staged.assembler = staged.take_assembler().ok();
            }
        }
    }

    /// Whether the payload is complete and its checks are done.
    pub fn is_ready(&self, digest: Digest, part: StagedPart) -> bool {
        let staged = self
            .payloads
            .get(&digest)
            .filter(|staged| staged.part == part);
        staged.is_some_and(|staged| {
            matches!(
                staged.phase,
                StagingPhase::Complete | StagingPhase::Invalid { .. }
            )
        })
    }

    /// Whether the payload is staged and still being checked.
    pub fn is_validating(&self, payload: &Payload) -> bool {
        let Payload::Staged(digest) = payload else {
            return false;
        };
        self.payloads
            .get(digest)
            .is_some_and(StagedPayload::is_validating)
    }

    /// Whether any staged graph is still being checked.
    pub fn has_pending_validation(&self) -> bool {
        self.payloads.values().any(StagedPayload::is_validating)
    }

    /// Checks staged graphs for at most `units` nodes and edges; returns the units left.
    pub fn validate(&mut self, mut units: u64) -> u64 {
        for staged in self.payloads.values_mut() {
            while units > 0 && staged.is_validating() {
                units = staged.validate(units);
            }
        }
        units
    }

    pub fn discard(&mut self, digest: Digest) {
        self.payloads.remove(&digest);
    }

    /// Removes a complete payload from the staging. None if it is missing or does not match its
    /// digest.
    pub fn take(&mut self, digest: Digest) -> Option<Vec<u8>> {
        let bytes = self.payloads.remove(&digest)?.chunks.concat();
        (Digest::of(&bytes) == digest).then_some(bytes)
    }

    /// Removes a checked graph from the staging, or the reason why it is invalid. None if it does
    /// not match its digest.
    pub fn take_graph(&mut self, digest: Digest) -> Option<Result<DecodedGraph, GraphError>> {
        let mut staged = self.payloads.remove(&digest)?;
        if let StagingPhase::Invalid { reason } = staged.phase {
            return Some(Err(GraphError::Rejected { reason }));
        }
        let graph = staged
            .take_assembler()
            .and_then(|assembler| DecodedGraph::finish(*assembler, staged.total));
        match graph {
            Ok(graph) => (graph.digest == digest).then_some(Ok(graph)),
            Err(error) => Some(Err(GraphError::Decode(error))),
        }
    }

    /// Drops payloads that have been neither used nor extended for `ttl`. Returns when the next one
    /// expires.
    pub fn expire(&mut self, now: LogTime, ttl: Span) -> Option<LogTime> {
        self.payloads
            .retain(|_, staged| staged.touched_at + ttl > now);
        let payloads = self.payloads.values();
        payloads.map(|staged| staged.touched_at + ttl).min()
    }

    pub fn freeze(&self) -> Self {
        let copies = self
            .payloads
            .iter()
            .map(|(digest, staged)| (*digest, staged.freeze()));
        Staging {
            payloads: copies.collect(),
        }
    }
}

/// The chunks, and the copy into which they are joined.
fn encoded_footprint(total: u64) -> u64 {
    total.saturating_mul(2).saturating_add(footprint::PAYLOAD)
}

impl StagedPayload {
    pub fn new(part: StagedPart, total: u64, touched: LogTime) -> Self {
        StagedPayload {
            part,
            total,
            received: 0,
            chunks: Vec::new(),
            touched_at: touched,
            phase: StagingPhase::Receiving,
            assembler: None,
        }
    }

    fn freeze(&self) -> Self {
        let chunks = self.chunks.clone();
        let phase = self.phase.clone();
        StagedPayload {
            received: self.received,
            chunks,
            phase,
            ..StagedPayload::new(self.part, self.total, self.touched_at)
        }
    }

    fn is_validating(&self) -> bool {
        matches!(self.phase, StagingPhase::Validating { .. })
    }

    fn footprint(&self) -> u64 {
        let decoded = self
            .assembler
            .as_ref()
            .map_or(0, |assembler| assembler.footprint());
        encoded_footprint(self.total) + decoded
    }

    fn add(&mut self, bytes: Vec<u8>, level: u32, room: u64) -> Result<(), ChunkError> {
        let result = match (self.part, &self.phase) {
            (StagedPart::Graph, StagingPhase::Receiving) => self.with_assembler(|assembler| {
                assembler.limit_footprint(assembler.footprint() + room);
                assembler.push(&bytes)?;
                assembler.check_runnable(level)
            }),
            _ => Ok(()),
        };

        self.received += bytes.len() as u64;
        match result {
            Ok(()) => {}
            Err(DecodeError::TooLarge { footprint }) => {
                let needed = encoded_footprint(self.total).saturating_add(footprint);
                return Err(ChunkError::Full { needed });
            }
            Err(error) => self.reject(&error),
        }

        // Only an invalid graph leaves `Receiving` before its last chunk is stored. Its chunks are
        // accepted but not kept, and the command that names it gets the reason.
        if self.phase != StagingPhase::Receiving {
            return Ok(());
        }
        self.chunks.push(bytes.into());
        if self.received == self.total {
            self.phase = match self.part {
                StagedPart::Graph => StagingPhase::Validating { done: 0 },
                StagedPart::Parameters | StagedPart::Steps | StagedPart::List => {
                    StagingPhase::Complete
                }
            };
        }
        Ok(())
    }

    /// Checks for one turn; returns the units left.
    fn validate(&mut self, units: u64) -> u64 {
        let StagingPhase::Validating { done } = self.phase else {
            return units;
        };
        match self.with_assembler(|assembler| assembler.advance(units)) {
            // No units are left, so there may be more to check in the next turn.
            Ok(0) => self.phase = StagingPhase::Validating { done: done + units },
            Ok(remaining) => {
                self.phase = StagingPhase::Complete;
                return remaining;
            }
            Err(error) => self.reject(&error),
        }
        0
    }

    fn reject(&mut self, error: &DecodeError) {
        self.phase = StagingPhase::Invalid {
            reason: error.to_string(),
        };
        self.assembler = None;
        self.chunks = Vec::new();
    }

    fn with_assembler<T>(
        &mut self,
        operation: impl FnOnce(&mut GraphAssembler) -> Result<T, DecodeError>,
    ) -> Result<T, DecodeError> {
        let mut assembler = self.take_assembler()?;
        let result = operation(&mut assembler);
        self.assembler = Some(assembler);
        result
    }

    /// Takes the assembler, rebuilding it from the chunks if necessary.
    fn take_assembler(&mut self) -> Result<Box<GraphAssembler>, DecodeError> {
        if let Some(assembler) = self.assembler.take() {
            return Ok(assembler);
        }
        let mut assembler = Box::<GraphAssembler>::default();
        for chunk in &self.chunks {
            assembler.push(chunk)?;
        }
        if let StagingPhase::Validating { done } = self.phase {
            assembler.advance(done)?;
        }
        Ok(assembler)
    }
}
