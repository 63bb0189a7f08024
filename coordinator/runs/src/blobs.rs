//! The blobs that a run references: artifacts, code snapshots, checkpoints and large values.

use std::fs::File;
use std::io::Read as _;
use std::path::PathBuf;
use std::sync::Arc;

use dagmar_common::data::DataFile;
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::Digest;
use dagmar_common::large;
use dagmar_common::record::{NodeRecord, RunLogEntry};
use dagmar_common::value::Value;
use dagmar_storage::{BlobStore, CodeManifest, InputFingerprints};

use crate::snapshots;
use dagmar_api::{Entries, RunLog};

/// Read access to the blobs of a backend.
pub trait BlobSource {
    /// Opens a blob after verifying its content.
    fn open_blob(&self, blob: Digest) -> Result<File, Error>;

    /// The sizes of those of the blobs that exist.
    fn blob_sizes(&self, blobs: &[Digest]) -> Result<Vec<(Digest, u64)>, Error>;

    fn read_blob(&self, blob: Digest) -> Result<Vec<u8>, Error> {
        let mut content = Vec::new();
        let read = self.open_blob(blob)?.read_to_end(&mut content);
        read.map(|_| content).map_err(|error| Error::storage("read", &name_of(blob), &error))
    }
}

/// Copies the blobs that `into` does not have.
pub(crate) fn copy_missing(
    from: &dyn BlobSource,
    blobs: &[Digest],
    into: &BlobStore,
) -> Result<(), Error> {
    let mut missing = blobs.iter().copied().filter(|blob| !into.has(*blob)).peekable();
    if missing.peek().is_none() {
        return Ok(());
    }
    let mut writer = into.writer()?;
    for blob in missing {
        writer.add_open_file(from.open_blob(blob)?, &name_of(blob))?;
    }
    writer.commit_durably()
}

/// What error messages call a blob.
fn name_of(blob: Digest) -> PathBuf {
    blob.to_string().into()
}

/// Visits every blob that a run references, some of them more than once. `read` returns the
/// content of one.
pub fn each(
    run_log: RunLog,
    read: &dyn Fn(Digest) -> Result<Vec<u8>, Error>,
    visit: &mut dyn FnMut(Digest),
) -> Result<(), Error> {
    let record = &run_log.record;
    each_in(&record.parameters_at_start, visit);
    each_in(&record.parameters_at_end, visit);
    let context = &record.context;
    for manifest in snapshots::all(context).into_iter().chain(context.exported_snapshot) {
        each_of_project(manifest, read, visit)?;
    }
    each_of_steps(run_log.entries, visit)
}

/// Visits the listing of a checkpoint, and its files.
pub fn each_of_checkpoint(
    listing: Digest,
    store: &dyn BlobSource,
    visit: &mut dyn FnMut(Digest),
) -> Result<(), Error> {
    visit(listing);
    match store.read_blob(listing) {
        Ok(text) => DataFile::listed(&text)?.iter().for_each(|file| visit(file.blob)),
        // Without its listing, the step starts from scratch.
        Err(error) if error.code == Code::NotFound => {}
        Err(error) => return Err(error),
    }
    Ok(())
}

/// Visits the manifest of a code snapshot, and its files.
pub fn each_of_project(
    manifest: Digest,
    read: &dyn Fn(Digest) -> Result<Vec<u8>, Error>,
    visit: &mut dyn FnMut(Digest),
) -> Result<(), Error> {
    visit(manifest);
    match read(manifest) {
        Ok(text) => CodeManifest::decode(&text)?.blobs().into_iter().for_each(visit),
        // Without the manifest, its files are unreachable.
        Err(error) if error.code == Code::NotFound => {}
        Err(error) => return Err(error),
    }
    Ok(())
}

/// The files of a code snapshot; None if steps run in place.
pub fn project(
    snapshot: Option<Digest>,
    read: &dyn Fn(Digest) -> Result<Vec<u8>, Error>,
) -> Result<Option<InputFingerprints>, Error> {
    let sources = |manifest| Ok(InputFingerprints::of(&CodeManifest::decode(&read(manifest)?)?));
    snapshot.map(sources).transpose()
}

/// Visits the inputs and outputs of steps. The inputs of a single-step run come from another run.
pub fn each_of_steps(entries: Entries, visit: &mut dyn FnMut(Digest)) -> Result<(), Error> {
    for entry in entries {
        match entry? {
            RunLogEntry::Node(node) => each_of_step(&node, visit),
            RunLogEntry::Alike(alike) => {
                alike.nodes.iter().for_each(|node| each_of_step(node, visit));
            }
            RunLogEntry::Frame(_) => {}
        }
    }
    Ok(())
}

fn each_of_step(node: &NodeRecord, visit: &mut dyn FnMut(Digest)) {
    each_in(&node.outputs, visit);
    node.attempts.iter().for_each(|attempt| each_in(&attempt.parameters, visit));
}

fn each_in(values: &[(Arc<str>, Value)], visit: &mut dyn FnMut(Digest)) {
    for (name, value) in values {
        large::blobs_of(name, value).into_iter().for_each(&mut *visit);
    }
}

#[cfg(test)]
mod tests {
    use dagmar_common::record::NodeStatus;
    use dagmar_storage::{ManifestContent, ManifestEntry};

    use super::*;
    use crate::testing::{node, story_of};

    #[test]
    fn files_projects_and_large_values_are_visited() {
        let [file, text, source] = [1, 2, 3].map(|byte| Digest([byte; 32]));
        let content = ManifestContent::File { blob: source, size: 1, is_program: false };
        let project = CodeManifest::new(vec![ManifestEntry { path: "a.py".into(), content }])
            .unwrap()
            .encode();
        let of_project = Digest::of(&project);

        let output = DataFile {
            path: "out.csv".into(),
            blob: file,
            size: 3,
            is_program: false,
            is_stored: true,
        };
        let output = output.to_output();
        let mut step = node("step", NodeStatus::Succeeded);
        step.outputs = vec![(output.name, output.value), ("x".into(), large::reference(text, 9))];
        let mut run_log = story_of(vec![RunLogEntry::Node(step)]);
        run_log.record.context.code_snapshot = Some(of_project);

        let (mut found, read) = (Vec::new(), |_| Ok(project.clone()));
        each(run_log, &read, &mut |blob| found.push(blob)).unwrap();
        assert_eq!(found, [of_project, source, file, text]);
    }
}
