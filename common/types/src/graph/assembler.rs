//! Incremental decoding of a graph: chunks are converted as they arrive, and checks run in steps.
//!
//! Decoding a large graph at once would stall the replicated state machine. Instead, a caller
//! passes the bytes to `push`, calls `advance` with a budget until some of it is left over, and
//! takes the graph from `finish`. Each node, edge or table row costs one unit of the budget.

use super::decoder::StreamingDecoder;
use super::verifier::Verifier;
use super::{DecodeError, Graph};
use crate::ids::Digest;

/// Turns bytes into a verified graph. The state depends only on the number of bytes pushed and of
/// units checked, not on how they were divided into calls, so that all replicas agree.
#[derive(Debug, Default)]
pub struct GraphAssembler {
    decoder: StreamingDecoder,
    /// None until the first call of `advance`, which moves the graph here from `decoder`.
    verification: Option<Verification>,
}

#[derive(Debug)]
struct Verification {
    graph: Graph,
    digest: Digest,
    footprint: u64,
    verifier: Verifier,
}

impl GraphAssembler {
    /// Takes the next bytes, of any length.
    pub fn push(&mut self, bytes: &[u8]) -> Result<(), DecodeError> {
        self.decoder.push(bytes)
    }

    /// Makes later pushes fail with [`DecodeError::TooLarge`] before the graph takes more memory.
    pub fn limit_footprint(&mut self, limit: u64) {
        self.decoder.meter.limit = Some(limit);
    }

    /// The [footprint](crate::footprint) of the graph so far.
    pub fn footprint(&self) -> u64 {
        match &self.verification {
            Some(verification) => verification.footprint,
            None => self.decoder.meter.footprint,
        }
    }

    /// Rejects a graph that can be read, but not run at this [rule level](crate::rule_level).
    ///
    /// Call it after each `push`: an older replica fails as soon as it decodes an unknown key, and
    /// all replicas must fail at the same point. It finds nothing once `advance` has been called.
    pub fn check_runnable(&self, level: u32) -> Result<(), DecodeError> {
        self.decoder.required_level.check(level)
    }

    /// Checks up to `units` nodes and edges, after all bytes have arrived. Returns the unused
    /// units: more than 0 once everything is checked.
    pub fn advance(&mut self, mut units: u64) -> Result<u64, DecodeError> {
        let verification = match &mut self.verification {
            Some(verification) => verification,
            None => {
                // The first call ends decoding, and starts verification.
                let footprint = self.decoder.meter.footprint;
                let (graph, digest) = std::mem::take(&mut self.decoder).finish()?;
                self.verification.insert(Verification {
                    graph,
                    digest,
                    footprint,
                    verifier: Verifier::default(),
                })
            }
        };

        verification
            .verifier
            .advance(&verification.graph, &mut units)?;
        Ok(units)
    }

    /// Completes the remaining checks and returns the graph with its hash.
    pub fn finish(mut self) -> Result<(Graph, Digest), DecodeError> {
        self.advance(u64::MAX)?;
        let Some(Verification {
            mut graph,
            digest,
            verifier,
            ..
        }) = self.verification
        else {
            return Err(DecodeError::Malformed("the input is empty".to_owned()));
        };

        // These columns are not stored. The verifier has computed them along the way.
        for (section, derived) in graph.sections.iter_mut().zip(verifier.derived) {
            section.incoming = derived.incoming;
            section.ranks = derived.ranks;
            section.parent = derived.parent;
        }
        Ok((graph, digest))
    }
}
