//! Catalog `get`: selects the artifacts of earlier steps that match a task's patterns.
//!
//! The result only lists the files. `Workspaces::prepare` fetches them and unpacks them into the
//! task's directory before its process starts.

use dagmar_storage::BlobSource;
use dagmar_storage::tree::{self, Tree};
use dagmar_types::artifact::{Artifact, PathPattern};
use dagmar_types::error::{Code, Error};
use dagmar_types::formatting::{artifact_name, format_first_names};
use dagmar_types::graph::Catalog;
use dagmar_types::limits::TREE_MEMORY_BYTES_MAX;

/// How many names to list in the error for a missing artifact.
const LISTED_MAX: usize = 10;

/// The files that each pattern of `get` selects from `available`, which is in order of precedence.
///
/// A pattern that selects nothing is an error, unless the catalog is optional or `exists_locally`
/// says that the step's directory has matching files already.
pub fn select_artifacts(
    source: &dyn BlobSource,
    catalog: &Catalog,
    available: &[Artifact],
    exists_locally: &dyn Fn(&PathPattern) -> bool,
) -> Result<Vec<Tree>, Error> {
    let mut trees = Vec::new();
    let mut memory_bytes = 0;
    for text in &catalog.get {
        let pattern = parse_pattern(text)?;
        let selected = tree::select(source, available, &pattern)?;
        if selected.is_empty() && !catalog.is_optional && !exists_locally(&pattern) {
            return Err(not_found(text, available));
        }

        memory_bytes += selected.memory_bytes();
        if memory_bytes > TREE_MEMORY_BYTES_MAX {
            return Err(too_many_files());
        }
        trees.push(selected);
    }
    Ok(trees)
}

fn too_many_files() -> Error {
    let limit = TREE_MEMORY_BYTES_MAX >> 20;
    let message = format!("the lists of files for `catalog.get` exceed the limit of {limit} MiB");
    Error::new(Code::BadProject, message).with_help("fewer patterns, or an archive of the files")
}

pub fn parse_pattern(text: &str) -> Result<PathPattern, Error> {
    PathPattern::new(text).map_err(|reason| {
        Error::new(
            Code::BadGraph,
            format!("invalid artifact name `{}`", text.escape_debug()),
        )
        .caused_by(reason)
    })
}

fn not_found(pattern: &str, available: &[Artifact]) -> Error {
    let error = Error::new(Code::NotFound, format!("artifact `{pattern}` not found"));
    if available.is_empty() {
        return error
            .with_detail("no earlier step has stored any artifacts")
            .with_help("`catalog: {put: [NAME]}` in the step that writes the file");
    }

    let mut names: Vec<String> = available.iter().map(artifact_name).collect();
    names.sort();
    names.dedup();
    let count = names.len() as u64;
    names.truncate(LISTED_MAX);
    let names = format_first_names(&names, count);
    error.with_detail(format!("artifacts of earlier steps: {names}"))
}
