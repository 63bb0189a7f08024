//! Staged payloads of submissions: chunks as they arrive, and graphs validated incrementally.

use std::collections::BTreeMap;
use std::sync::Arc;

use dagmar_common::graph::{DecodeError, Graph, GraphAssembler};
use dagmar_common::ids::Digest;
use dagmar_common::time::{LogTime, Span};

use crate::command::{Payload, StagedPart};
use crate::ruleset::Ruleset;

#[derive(Debug, Default)]
pub(crate) struct Staging {
    pub blobs: BTreeMap<Digest, Blob>,
}

#[derive(Debug)]
pub(crate) struct Blob {
    pub part: StagedPart,
    pub total: u64,
    pub have: u64,
    pub chunks: Vec<Arc<[u8]>>,
    pub touched: LogTime,
    pub phase: StagingPhase,
    /// The graph as far as it is decoded and checked. Derived from chunks and phase: a restored
    /// state rebuilds it on demand, so snapshots need not hold it.
    assembly: Option<Box<GraphAssembler>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum StagingPhase {
    Receiving,
    /// All chunks have arrived; `done` units of validation are complete.
    Checking {
        done: u64,
    },
    Complete,
    /// The payload is not a valid graph.
    Bad {
        why: String,
    },
}

/// Why a chunk was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ChunkError {
    Full,
    /// An earlier chunk is missing: the client has to start again.
    Gap,
}

impl Staging {
    /// Appends the part of a chunk that is still missing. Duplicate chunks are harmless, as are
    /// chunks of another size from a client that gave up.
    pub fn add(
        &mut self,
        now: LogTime,
        (digest, part): (Digest, StagedPart),
        (offset, total): (u64, u64),
        mut bytes: Vec<u8>,
        ruleset: &Ruleset,
    ) -> Result<(), ChunkError> {
        if !self.blobs.contains_key(&digest) {
            let held: u64 = self.blobs.values().map(|blob| blob.total).sum();
            if held.saturating_add(total) > u64::from(ruleset.staged_kib) << 10 {
                return Err(ChunkError::Full);
            }
        }
        let blob = self.blobs.entry(digest).or_insert_with(|| Blob::new(part, total, now));
        blob.touched = now;
        let end = offset.saturating_add(bytes.len() as u64);
        if end <= blob.have {
            return Ok(());
        }
        if offset > blob.have || end > blob.total || (part, total) != (blob.part, blob.total) {
            return Err(ChunkError::Gap);
        }
        bytes.drain(..(blob.have - offset) as usize);
        blob.add(bytes, ruleset.level);
        Ok(())
    }

    /// Whether the payload is complete and its checks are done.
    pub fn is_ready(&self, digest: Digest, part: StagedPart) -> bool {
        let blob = self.blobs.get(&digest).filter(|blob| blob.part == part);
        blob.is_some_and(|blob| {
            matches!(blob.phase, StagingPhase::Complete | StagingPhase::Bad { .. })
        })
    }

    /// Whether the payload is staged and still being checked.
    pub fn is_validating(&self, payload: &Payload) -> bool {
        let Payload::Staged(digest) = payload else { return false };
        self.blobs.get(digest).is_some_and(Blob::is_checking)
    }

    /// Whether any staged graph is still being checked.
    pub fn is_checking(&self) -> bool {
        self.blobs.values().any(Blob::is_checking)
    }

    /// Checks staged graphs for at most `units` nodes and edges; returns the units left.
    pub fn check(&mut self, mut units: u64) -> u64 {
        for blob in self.blobs.values_mut() {
            while units > 0 && blob.is_checking() {
                units = blob.check(units);
            }
        }
        units
    }

    /// Removes a complete payload from the staging. None if it is missing or does not match its
    /// digest.
    pub fn take(&mut self, digest: Digest) -> Option<Vec<u8>> {
        let bytes = self.blobs.remove(&digest)?.chunks.concat();
        (Digest::of(&bytes) == digest).then_some(bytes)
    }

    /// Removes a checked graph from the staging, or the reason why it is invalid. None if it does
    /// not match its digest.
    pub fn take_graph(&mut self, digest: Digest) -> Option<Result<Graph, String>> {
        let mut blob = self.blobs.remove(&digest)?;
        if let StagingPhase::Bad { why } = blob.phase {
            return Some(Err(why));
        }
        let graph = blob.assembly().and_then(|assembly| assembly.finish());
        match graph {
            Ok((graph, found)) => (found == digest).then_some(Ok(graph)),
            Err(error) => Some(Err(error.to_string())),
        }
    }

    /// Drops payloads that nobody used or continued for a day.
    pub fn forget_old(&mut self, now: LogTime, memory: Span) {
        self.blobs.retain(|_, blob| blob.touched + memory > now);
    }

    pub fn freeze(&self) -> Self {
        let blobs = self.blobs.iter().map(|(digest, blob)| (*digest, blob.freeze()));
        Staging { blobs: blobs.collect() }
    }
}

impl Blob {
    pub fn new(part: StagedPart, total: u64, touched: LogTime) -> Self {
        let (have, chunks, phase, assembly) = (0, Vec::new(), StagingPhase::Receiving, None);
        Blob { part, total, have, chunks, touched, phase, assembly }
    }

    fn freeze(&self) -> Self {
        let (chunks, phase) = (self.chunks.clone(), self.phase.clone());
        Blob { have: self.have, chunks, phase, ..Blob::new(self.part, self.total, self.touched) }
    }

    fn is_checking(&self) -> bool {
        matches!(self.phase, StagingPhase::Checking { .. })
    }

    fn add(&mut self, bytes: Vec<u8>, level: u32) {
        let read = match (self.part, &self.phase) {
            (StagedPart::Graph, StagingPhase::Receiving) => self
                .work(|assembly| assembly.push(&bytes).and_then(|()| assembly.check_level(level))),
            _ => Ok(()),
        };
        self.have += bytes.len() as u64;
        if let Err(error) = read {
            self.refuse(&error);
        }
        if self.phase != StagingPhase::Receiving {
            return;
        }
        self.chunks.push(bytes.into());
        if self.have == self.total {
            self.phase = match self.part {
                StagedPart::Graph => StagingPhase::Checking { done: 0 },
                StagedPart::Parameters | StagedPart::Steps | StagedPart::List => {
                    StagingPhase::Complete
                }
            };
        }
    }

    /// Checks for one turn; returns the units left.
    fn check(&mut self, units: u64) -> u64 {
        let StagingPhase::Checking { done } = self.phase else { return units };
        match self.work(|assembly| assembly.work(units)) {
            Ok(0) => self.phase = StagingPhase::Checking { done: done + units },
            Ok(left) => {
                self.phase = StagingPhase::Complete;
                return left;
            }
            Err(error) => self.refuse(&error),
        }
        0
    }

    fn refuse(&mut self, error: &DecodeError) {
        self.phase = StagingPhase::Bad { why: error.to_string() };
        (self.assembly, self.chunks) = (None, Vec::new());
    }

    fn work<T>(
        &mut self,
        work: impl FnOnce(&mut GraphAssembler) -> Result<T, DecodeError>,
    ) -> Result<T, DecodeError> {
        let mut assembly = self.assembly()?;
        let done = work(&mut assembly);
        self.assembly = Some(assembly);
        done
    }

    /// Takes the assembly, rebuilding it from the chunks if necessary.
    fn assembly(&mut self) -> Result<Box<GraphAssembler>, DecodeError> {
        if let Some(assembly) = self.assembly.take() {
            return Ok(assembly);
        }
        let mut assembly = Box::<GraphAssembler>::default();
        for chunk in &self.chunks {
            assembly.push(chunk)?;
        }
        if let StagingPhase::Checking { done } = self.phase {
            assembly.work(done)?;
        }
        Ok(assembly)
    }
}
