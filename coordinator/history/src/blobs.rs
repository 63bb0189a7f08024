//! The blobs that a run references: artifacts, data in parameters, code snapshots and large values.
//!
//! The `follow_*` functions feed a `References` walker, which also finds the blobs behind directory
//! listings and large values. Garbage collection and downloads share them, and so agree on what
//! belongs to a run. Many small files are packed into one blob.

use std::collections::HashSet;
use std::path::PathBuf;

use dagmar_api::RunLog;
use dagmar_run_log::{NodeRecord, RunLogEntry, Submission};
use dagmar_storage::references::{BlobUses, References};
use dagmar_storage::{BlobSource, BlobStore};
use dagmar_types::context::RunContext;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::Digest;

/// Copies the blobs that `into` does not have.
pub fn copy_missing(
    from: &dyn BlobSource,
    blobs: &[Digest],
    into: &BlobStore,
) -> Result<(), Error> {
    let mut missing = blobs
        .iter()
        .copied()
        .filter(|blob| !into.contains(*blob))
        .peekable();
    if missing.peek().is_none() {
        return Ok(());
    }

    let mut writer = into.writer()?;
    for blob in missing {
        writer.add_open_file(from.open_blob(blob)?, &display_name(blob))?;
    }
    writer.commit_durably()
}

/// What error messages call a blob.
fn display_name(blob: Digest) -> PathBuf {
    blob.to_string().into()
}

/// Follows everything that one generation of a run references, apart from its checkpoints.
pub fn follow_run(references: &mut References<'_>, run_log: RunLog) -> Result<(), Error> {
    let record = &run_log.record;
    references.values(&record.initial_parameters)?;
    references.values(&record.final_parameters)?;
    follow_context(references, &record.context)?;
    for entry in run_log.entries {
        follow_entry(references, &entry?)?;
    }
    Ok(())
}

/// Follows what one entry of a run log references.
pub fn follow_entry(references: &mut References<'_>, entry: &RunLogEntry) -> Result<(), Error> {
    match entry {
        RunLogEntry::Node(node) => follow_step(references, node)?,
        RunLogEntry::Repeated(folded) => {
            for node in &folded.nodes {
                follow_step(references, node)?;
            }
        }
        RunLogEntry::Frame(frame) => {
            for value in frame.added.iter().flat_map(|added| added.values()) {
                references.value(value)?;
            }
        }
    }
    Ok(())
}

/// Follows what a run needs when it starts.
pub fn follow_submission(
    references: &mut References<'_>,
    submission: &Submission,
) -> Result<(), Error> {
    references.values(&submission.parameters)?;
    follow_context(references, &submission.context)
}

/// Follows the code of a run, and the files with which it starts.
pub fn follow_context(references: &mut References<'_>, context: &RunContext) -> Result<(), Error> {
    references.artifacts(&context.initial_artifacts())?;
    follow_reproduction(references, context)?;
    for snapshot in all_snapshots(context) {
        references.snapshot(snapshot)?;
    }
    Ok(())
}

/// Every snapshot that attempts of a run had, each once, starting with the run's current one.
pub fn all_snapshots(context: &RunContext) -> Vec<Digest> {
    let replaced = context
        .replaced_snapshots
        .iter()
        .filter_map(|entry| entry.snapshot);
    let mut snapshots = Vec::from_iter(context.snapshot());
    for snapshot in replaced.chain(context.step_snapshots.values().copied()) {
        if !snapshots.contains(&snapshot) {
            snapshots.push(snapshot);
        }
    }
    snapshots
}

/// Follows the blobs that the context of a reproduction or of a fresh directory names.
fn follow_reproduction(references: &mut References<'_>, context: &RunContext) -> Result<(), Error> {
    if let Some(directory) = &context.fresh_directory {
        if let Some(root) = directory.files {
            references.tree(root)?;
        }
        if let Some(root) = directory.outside_files {
            references.tree(root)?;
        }
    }

    if let Some(reproduction) = &context.reproduction
        && let Some(blob) = reproduction.recorded_results
    {
        references.recorded_results(blob)?;
    }
    Ok(())
}

/// Follows the outputs and the inputs of a step. If a retry has kept this step but run its producer
/// again, the old inputs are in no other record.
fn follow_step(references: &mut References<'_>, node: &NodeRecord) -> Result<(), Error> {
    references.values(&node.outputs)?;
    references.artifacts(&node.artifacts)?;
    references.metadata(&node.metadata)?;
    for attempt in &node.attempts {
        references.values(&attempt.parameters)?;
        references.artifacts(&attempt.artifacts)?;
    }
    Ok(())
}

/// Copies the blobs that `follow` reaches into a store. `fetch` must copy the blobs that it is
/// given from their origin into that store.
pub fn download(
    into: &BlobStore,
    fetch: &dyn Fn(&[Digest]) -> Result<(), Error>,
    follow: &dyn Fn(&mut References<'_>) -> Result<(), Error>,
) -> Result<(), Error> {
    // Listings and large values name further blobs, so each round fetches one more level.
    let mut requested = HashSet::new();
    let uses = loop {
        let uses = BlobUses::collect(into, follow)?;
        let mut missing = Vec::new();
        for blob in uses.whole() {
            if requested.insert(blob) && !into.contains(blob) {
                missing.push(blob);
            }
        }
        if missing.is_empty() {
            break uses;
        }
        fetch(&missing)?;
    };
    download_packed_files(into, fetch, &uses)
}

fn download_packed_files(
    into: &BlobStore,
    fetch: &dyn Fn(&[Digest]) -> Result<(), Error>,
    uses: &BlobUses,
) -> Result<(), Error> {
    let fetch_if_present = |packs: &[Digest]| match fetch(packs) {
        Ok(()) => Ok(true),
        Err(error) if error.code == Code::NotFound => Ok(false),
        Err(error) => Err(error),
    };
    let packs: Vec<Digest> = uses.packs().collect();
    if packs.is_empty() || fetch_if_present(&packs)? {
        return Ok(());
    }

    // At least one pack is missing at the origin, which may have its files as separate blobs
    // instead. Fetch the packs that exist, and then the remaining files individually.
    for pack in packs {
        fetch_if_present(&[pack])?;
    }
    fetch(&Vec::from_iter(uses.resolve(|pack| into.contains(pack))))
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use dagmar_run_log::NodeStatus;
    use dagmar_storage::tree::{BlobSink, PackSize, StoredTree, TreeWriter};
    use dagmar_types::artifact::ArtifactTree;
    use dagmar_types::collections::SortedSet;
    use dagmar_types::data::DataRef;
    use dagmar_types::large_value;
    use tempfile::TempDir;

    use super::*;
    use crate::testing::{node, run_log_of};

    fn open_store() -> (TempDir, BlobStore) {
        let dir = TempDir::new().unwrap();
        let store = BlobStore::open(&dir.path().join("store")).unwrap();
        (dir, store)
    }

    /// Two files in one pack, each with its name as its content.
    fn store_tree(store: &BlobStore, names: [&str; 2]) -> StoredTree {
        let dir = TempDir::new().unwrap();
        let mut sink = store.writer().unwrap();
        let mut writer = TreeWriter::new(&mut sink, PackSize::DATA);
        for name in names {
            std::fs::write(dir.path().join(name), name).unwrap();
            writer
                .add_file(name.into(), File::open(dir.path().join(name)).unwrap())
                .unwrap();
        }

        let stored = writer
            .finish(&mut |name| File::open(dir.path().join(name)))
            .unwrap();
        sink.commit().unwrap();
        stored
    }

    fn store_text(store: &BlobStore, text: &str) -> Digest {
        let blob = Digest::of(text.as_bytes());
        let mut sink = store.writer().unwrap();
        sink.put_bytes(blob, text.into()).unwrap();
        sink.commit().unwrap();
        blob
    }

    fn downloaded(
        origin: &BlobStore,
        follow: &dyn Fn(&mut References<'_>) -> Result<(), Error>,
    ) -> Result<SortedSet<Digest>, Code> {
        let (_dir, copy) = open_store();
        download(&copy, &|blobs| copy_missing(origin, blobs, &copy), follow)
            .map_err(|error| error.code)?;
        Ok(copy.list().unwrap().into_iter().collect())
    }

    #[test]
    fn a_run_references_its_code_its_artifacts_and_the_data_in_its_large_values() {
        let (_dir, store) = open_store();
        let [code, put, data] =
            [["a", "b"], ["c", "d"], ["e", "f"]].map(|texts| store_tree(&store, texts));
        let dir = DataRef::Dir {
            name: "raw".into(),
            tree: data.reference,
        }
        .to_value();
        let list = store_text(&store, &format!("[{}]", dir.raw_json()));
        let expected = store.list().unwrap().into_iter().collect();
        store_text(&store, "of another run");

        let artifact = ArtifactTree {
            base: "out".into(),
            tree: put.reference,
            paths: put.tree.paths_hash(),
            is_stored: true,
        };
        let mut step = node("step", NodeStatus::Succeeded);
        step.artifacts = vec![dagmar_types::artifact::Artifact::Tree(artifact)];
        step.outputs = vec![("x".into(), large_value::reference(list, 9))];
        let blobs = downloaded(&store, &|references| {
            let mut run_log = run_log_of(vec![RunLogEntry::Node(step.clone())]);
            run_log.record.context.code_snapshot = Some(code.reference.root);
            follow_run(references, run_log)
        });
        assert_eq!(blobs, Ok(expected));
    }

    #[test]
    fn the_files_of_an_absent_pack_are_downloaded_on_their_own() {
        let (_dir, store) = open_store();
        let stored = store_tree(&store, ["a", "b"]);
        let root = stored.reference.root;
        store
            .remove(&Vec::from_iter(stored.tree.content_blobs()))
            .unwrap();
        let first = store_text(&store, "a");
        assert_eq!(
            downloaded(&store, &|references| references.tree(root)),
            Err(Code::NotFound)
        );

        let second = store_text(&store, "b");
        assert_eq!(
            downloaded(&store, &|references| references.tree(root)),
            Ok([root, first, second].into())
        );
    }

    #[test]
    fn claiming_a_listing_as_a_value_does_not_hide_its_files() {
        let (_dir, store) = open_store();
        let stored = store_tree(&store, ["a", "b"]);
        let claim = large_value::reference(stored.reference.root, 1);
        let blobs = downloaded(&store, &|references| {
            references.value(&claim)?;
            references.tree(stored.reference.root)
        });
        assert_eq!(blobs, Ok(stored.blobs.clone()));
    }
}
