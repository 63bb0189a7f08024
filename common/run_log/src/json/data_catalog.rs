//! The field `data_catalog` of a step: every file that it got and put, with its hash.
//!
//! A record has only one hash for a directory, so its files are listed from the catalog. If the
//! listing is gone, as after an import without files, the directory becomes a single entry.

use std::io;

use dagmar_types::artifact::Artifact;
use dagmar_types::artifact_listing::{self, ArtifactLister, FileVisitor};
use dagmar_types::data::display_path;
use dagmar_types::error::{Code, Error};
use dagmar_types::formatting::artifact_name;
use dagmar_types::ids::Digest;
use serde::Serialize;

use super::{JsonWriter, StepIndex};
use crate::NodeRecord;

#[derive(Serialize)]
struct Entry<'a> {
    name: &'a str,
    data_hash: String,
    catalog_relative_path: &'a str,
    /// `get` or `put`.
    stage: &'a str,
    size: u64,
    /// The number of files, if the entry is a directory.
    #[serde(skip_serializing_if = "Option::is_none")]
    files: Option<u64>,
}

impl<'a> Entry<'a> {
    fn new(stage: &'a str, name: &'a str, hash: Digest, size: u64) -> Self {
        Entry {
            name,
            data_hash: hash.to_string(),
            catalog_relative_path: name,
            stage,
            size,
            files: None,
        }
    }
}

pub(super) fn write(
    json: &mut JsonWriter<'_>,
    node: &NodeRecord,
    steps: &StepIndex<'_>,
    lister: &dyn ArtifactLister,
) -> io::Result<()> {
    json.array_field("data_catalog")?;
    let inputs = match node.deciding_attempt() {
        Some(attempt) => attempt.artifacts.clone(),
        None => Vec::new(),
    };
    let outputs = node.artifacts.clone();
    write_stage(json, "get", &inputs, &|visit| {
        lister.selected_files(&inputs, &steps.input_patterns(node), visit)
    })?;
    write_stage(json, "put", &outputs, &|visit| {
        lister.all_files(&outputs, visit)
    })?;
    json.end_array()
}

/// Writes the files that `list` visits, or the artifacts themselves if they have no listings.
fn write_stage(
    json: &mut JsonWriter<'_>,
    stage: &str,
    artifacts: &[Artifact],
    list: &dyn Fn(FileVisitor<'_>) -> Result<(), Error>,
) -> io::Result<()> {
    if !artifact_listing::has_tree(artifacts) {
        return write_artifacts(json, stage, artifacts);
    }

    // A visitor cannot return an `io::Error`. It leaves that here, and stops with a stand-in.
    let mut write_error = None;
    let listed = list(&mut |path, content| {
        let name = display_path(path);
        if let Err(error) = json.element(Entry::new(stage, &name, content.hash, content.size)) {
            let stand_in = Error::new(Code::Storage, error.to_string());
            write_error = Some(error);
            return Err(stand_in);
        }
        Ok(())
    });
    if let Some(error) = write_error {
        return Err(error);
    }

    match listed {
        Ok(()) => Ok(()),
        Err(error) if artifact_listing::is_unavailable(&error) => {
            write_artifacts(json, stage, artifacts)
        }
        Err(error) => Err(io::Error::other(error.to_string())),
    }
}

/// Writes one entry for each artifact, even if it is a directory.
fn write_artifacts(
    json: &mut JsonWriter<'_>,
    stage: &str,
    artifacts: &[Artifact],
) -> io::Result<()> {
    let mut artifacts: Vec<&Artifact> = artifacts.iter().collect();
    artifacts.sort_by(|a, b| a.path().cmp(b.path()));
    for artifact in artifacts {
        let name = artifact_name(artifact);
        let mut entry = Entry::new(stage, &name, artifact.hash(), artifact.size());
        if let Artifact::Tree(tree) = artifact {
            entry.files = Some(tree.tree.files);
        }
        json.element(&entry)?;
    }
    Ok(())
}
