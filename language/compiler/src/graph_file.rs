//! Compiled graphs in files: `dagmar compile` writes them, and `dagmar run` runs them.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use dagmar_types::envelope::{self, EnvelopeError, EnvelopeKind};
use dagmar_types::error::Error;
use dagmar_types::graph::{self, DecodeError, Graph};
use dagmar_types::ids::Digest;

use crate::{
    Compilation, DiagnosticCode, Diagnostics, InvalidCondition, ParameterDeclarations,
    check_conditions,
};

/// Version of the file, which is also that of the graph in a run's archive.
const VERSION: u16 = 2;

/// The contents of a compiled graph file.
pub(crate) struct GraphFile {
    graph: Graph,
    /// Digest of the whole file.
    pub(crate) digest: Digest,
}

/// Why a file that starts like a compiled graph cannot be used.
#[derive(Debug, thiserror::Error)]
enum LoadError {
    #[error(transparent)]
    Read(io::Error),
    #[error("the file {0}")]
    Envelope(#[from] EnvelopeError),
    #[error(transparent)]
    Decode(#[from] DecodeError),
    #[error(transparent)]
    Condition(#[from] InvalidCondition),
    #[error("{}", .0.message)]
    Settings(Error),
}

/// Encodes a graph as the contents of a file.
pub fn seal(graph: &[u8]) -> Vec<u8> {
    envelope::seal(EnvelopeKind::Graph, VERSION, graph)
}

/// Reads the graph in a file. None if the file holds something else, such as YAML.
pub(crate) fn read(path: &Path) -> Option<Result<GraphFile, Diagnostics>> {
    // The caller reads the file as text next, and reports I/O errors then.
    let mut file = File::open(path).ok()?;
    let mut bytes = vec![0; envelope::MAGIC.len()];
    file.read_exact(&mut bytes).ok()?;
    if bytes != envelope::MAGIC {
        return None;
    }

    Some(read_rest(file, bytes).map_err(|reason| {
        let name = path.display();
        let message = format!("cannot load the compiled graph {name}: {reason}");
        let help = "compile the pipeline again".to_owned();
        Diagnostics::file_error(DiagnosticCode::File, message, Some(help))
    }))
}

/// `bytes` is the start of the file, which has already been read.
fn read_rest(mut file: File, mut bytes: Vec<u8>) -> Result<GraphFile, LoadError> {
    file.read_to_end(&mut bytes).map_err(LoadError::Read)?;
    Ok(GraphFile {
        graph: decode_and_validate(&bytes)?,
        digest: Digest::of(&bytes),
    })
}

fn decode_and_validate(bytes: &[u8]) -> Result<Graph, LoadError> {
    let graph = envelope::open(EnvelopeKind::Graph, VERSION, bytes)?;
    let graph = graph::decode(graph)?;
    check_conditions(
        graph
            .conditions
            .iter()
            .filter_map(|condition| condition.when.as_deref()),
    )?;
    graph.settings.validate().map_err(LoadError::Settings)?;
    Ok(graph)
}

impl GraphFile {
    /// The graph as if a pipeline file had just been compiled.
    pub fn into_compiled(self) -> Compilation {
        let parameters = self.graph.parameters.clone();
        Compilation {
            declarations: Some(ParameterDeclarations {
                parameters,
                locations: Vec::new(),
                is_exhaustive: true,
            }),
            graph: Some(self.graph),
            diagnostics: Diagnostics::default(),
            nested_files: Default::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_corrupt_graph_is_distinguished_from_other_file_types() {
        let path = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        let read_back = |bytes: &[u8]| {
            std::fs::write(&path, bytes).unwrap();
            read(&path)
        };
        let compiled = crate::compile("p.yaml", "steps: {a: {command: ls}}");
        let graph = compiled.graph.unwrap();
        let mut bytes = seal(&graph::encode(&graph));
        assert_eq!(read_back(&bytes).unwrap().ok().unwrap().graph, graph);

        *bytes.last_mut().unwrap() ^= 1;
        assert!(read_back(&bytes).unwrap().is_err());
        assert!(read_back(b"steps: {}").is_none());
        assert!(read_back(b"").is_none());
    }
}
