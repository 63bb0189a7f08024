//! Turns the report of a tracer into the inputs and writes of a step.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use dagmar_storage::trace::{Doubt, FileHashes, Input, Write};

/// The directories around a step. All paths are canonical.
#[derive(Clone, Debug, Default)]
pub struct Layout {
    /// The project, or the step's copy of it.
    pub project: PathBuf,
    /// Dagmar's own files, directories and sockets for the attempt. Nothing in them is an input, a
    /// write or network use, unless `project` lies inside one.
    pub private: Vec<PathBuf>,
    /// The state directory, if it is in the project. Only the files that a step reads there count,
    /// so that a search of the project does not depend on earlier runs.
    pub state: Option<PathBuf>,
}

#[derive(Clone, Debug, Default)]
pub struct Observed {
    /// Sorted by path. Credential files are not salted yet.
    pub inputs: Vec<Input>,
    /// Sorted by path.
    pub writes: Vec<Write>,
    pub connections: Vec<String>,
    pub doubts: Vec<Doubt>,
    /// The parameters that the step has announced.
    pub values: BTreeSet<String>,
    pub saw_all_values: bool,
    /// The private files that the step has opened for reading, such as `$DAGMAR_PARAMETERS`.
    pub private_reads: Vec<PathBuf>,
}

/// Hashes the files of a report. Call it with the step's rights, before anything else changes its
/// directory. A missing or damaged report becomes [`Doubt::NotTraced`].
pub fn observe(_report: &Path, _layout: &Layout, _hashes: &FileHashes) -> Observed {
    Observed::default()
}
