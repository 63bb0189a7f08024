//! Stored forms of graphs. Runs share them, so a snapshot has each graph once, before the runs.

use std::sync::Arc;

use dagmar_state_types::stored::{Pack, PackShared, Reader, RestoreError, Writer};
use dagmar_types::collections::SortedMap;
use dagmar_types::graph;
use dagmar_types::ids::Digest;

use crate::state::graph::{DecodedGraph, SharedGraph};
use crate::state::run::RunRow;

/// A run stores the digest of its graph.
impl PackShared for SharedGraph {
    fn pack_shared(&self, writer: &mut Writer<'_>) {
        self.digest.pack(writer);
    }

    fn unpack_shared(reader: &mut Reader<'_>) -> Result<Arc<Self>, RestoreError> {
        let digest = Digest::unpack(reader)?;
        let graph = reader
            .shared
            .get(&digest)
            .and_then(|graph| graph.clone().downcast().ok());
        graph.ok_or(RestoreError::Malformed("a run whose graph is missing"))
    }
}

/// Writes each graph of these runs once.
pub fn pack_graphs<'a>(runs: impl Iterator<Item = &'a RunRow>, writer: &mut Writer<'_>) {
    let graphs: SortedMap<Digest, &Arc<SharedGraph>> =
        runs.map(|run| (run.graph.digest, &run.graph)).collect();
    writer.varint(graphs.len() as u64);
    for (digest, graph) in graphs {
        digest.pack(writer);
        writer.varint(graph.generated_bytes);
        writer.bytes(&graph::encode(&graph.graph));
    }
}

/// Reads the graphs, and keeps them in the reader for the runs that follow.
pub fn unpack_graphs(reader: &mut Reader<'_>) -> Result<(), RestoreError> {
    for _ in 0..reader.varint()? {
        let digest = Digest::unpack(reader)?;
        let generated_bytes = reader.varint()?;
        // The graph was checked against the rule level when its run was submitted.
        let any_level = u32::MAX;
        let decoded = DecodedGraph::decode(&reader.bytes()?, any_level)
            .map_err(|error| RestoreError::Graph(error.to_string()))?;
        let hash_of_encoding = decoded.digest;
        let mut graph = SharedGraph::new(DecodedGraph { digest, ..decoded });
        graph.generated_bytes = generated_bytes;
        // With generated sections, the digest is no longer the hash of the graph's encoding.
        if !graph.is_extended() && hash_of_encoding != digest {
            return Err(RestoreError::Malformed(
                "a graph that does not match its hash",
            ));
        }
        reader.shared.insert(digest, Arc::new(graph));
    }
    Ok(())
}
