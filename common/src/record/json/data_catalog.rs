//! The field `data_catalog` of a step: every file that it got and put, with its hash.
//!
//! A record has only one hash for a directory, so its files are listed from the catalog. If the
//! listing is gone, as after an import without files, the directory becomes a single entry.

use std::io::{self, Write};

use super::{JsonWriter, StepIndex};
use crate::artifact::Artifact;
use crate::data::display_path;
use crate::error::{Code, Error};
use crate::ids::Digest;
use crate::record::artifacts::{self, ArtifactLister, FileVisitor, artifacts_in};
use crate::record::{NodeRecord, display};

pub(super) fn write<W: Write>(
    json: &mut JsonWriter<W>,
    node: &NodeRecord,
    names: &StepIndex<'_>,
    lister: &dyn ArtifactLister,
) -> io::Result<()> {
    json.array_field("data_catalog")?;
    let inputs = node
        .deciding_attempt()
        .map_or(&[][..], |attempt| &attempt.parameters);
    let inputs = artifacts_in(inputs);
    let outputs = artifacts_in(&node.outputs);
    write_stage(json, "get", &inputs, &|visit| {
        lister.selected_files(&inputs, &names.input_patterns(node), visit)
    })?;
    write_stage(json, "put", &outputs, &|visit| {
        lister.all_files(&outputs, visit)
    })?;
    json.end_array()
}

/// Writes the files that `list` visits, or the artifacts themselves if they have no listings.
fn write_stage<W: Write>(
    json: &mut JsonWriter<W>,
    stage: &str,
    artifacts: &[Artifact],
    list: &dyn Fn(FileVisitor<'_>) -> Result<(), Error>,
) -> io::Result<()> {
    if artifacts::has_tree(artifacts) {
        let mut written = Ok(());
        let listed = list(&mut |path, content| {
            written = begin_entry(json, stage, &display_path(path), content.hash, content.size)
                .and_then(|()| json.end_object());
            // Stop the listing if the write has failed. The original I/O error stays in `written`.
            written
                .as_ref()
                .copied()
                .map_err(|error| Error::new(Code::Storage, error.to_string()))
        });
        written?;
        match listed {
            Ok(()) => return Ok(()),
            Err(error) if artifacts::is_unavailable(&error) => {}
            Err(error) => return Err(io::Error::other(error.to_string())),
        }
    }

    let mut artifacts: Vec<&Artifact> = artifacts.iter().collect();
    artifacts.sort_by(|a, b| a.path().cmp(b.path()));
    for artifact in artifacts {
        let name = display::artifact_name(artifact);
        begin_entry(json, stage, &name, artifact.hash(), artifact.size())?;
        if let Artifact::Tree(tree) = artifact {
            json.field("files", tree.tree.files)?;
        }
        json.end_object()?;
    }
    Ok(())
}

fn begin_entry<W: Write>(
    json: &mut JsonWriter<W>,
    stage: &str,
    name: &str,
    hash: Digest,
    size: u64,
) -> io::Result<()> {
    json.begin_object()?;
    json.text_field("name", name)?;
    json.text_field("data_hash", &hash.to_string())?;
    json.text_field("catalog_relative_path", name)?;
    json.text_field("stage", stage)?;
    json.field("size", size)
}
