//! The blobs that a run references: artifacts, code snapshots, checkpoints and large values.

use std::path::PathBuf;
use std::sync::Arc;

use dagmar_api::{RunLog, RunLogEntries};
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::Digest;
use dagmar_common::large_value;
use dagmar_common::record::{NodeRecord, RunLogEntry};
use dagmar_common::value::Value;
use dagmar_storage::references::{BlobUse, References};
use dagmar_storage::{BlobSource, BlobStore, CodeManifest, InputFingerprints};

use crate::code_snapshots;

/// Copies the blobs that `into` does not have.
pub(crate) fn copy_missing(
    from: &dyn BlobSource,
    blobs: &[Digest],
    into: &BlobStore,
) -> Result<(), Error> {
    let mut missing = blobs.iter().copied().filter(|blob| !into.contains(*blob)).peekable();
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

/// Visits every blob that a run references, some of them more than once. `read` returns the
/// content of one.
pub fn visit_run(
    run_log: RunLog,
    read: &dyn Fn(Digest) -> Result<Vec<u8>, Error>,
    visit: &mut dyn FnMut(Digest),
) -> Result<(), Error> {
    let record = &run_log.record;
    visit_values(&record.initial_parameters, visit);
    visit_values(&record.final_parameters, visit);
    let context = &record.context;
    for manifest in
        code_snapshots::all_snapshots(context).into_iter().chain(context.exported_snapshot)
    {
        visit_snapshot(manifest, read, visit)?;
    }
    visit_steps(run_log.entries, visit)
}

/// Visits the listing of a checkpoint, and its files.
pub fn visit_checkpoint(
    listing: Digest,
    store: &dyn BlobSource,
    visit: &mut dyn FnMut(Digest),
) -> Result<(), Error> {
    References::new(store, &mut |used: BlobUse| used.candidates().for_each(&mut *visit))
        .tree(listing)
}

/// Visits the manifest of a code snapshot, and its files.
pub fn visit_snapshot(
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
pub fn snapshot_fingerprints(
    snapshot: Option<Digest>,
    store: &dyn BlobSource,
) -> Result<Option<InputFingerprints>, Error> {
    let snapshot = snapshot.map(|root| dagmar_storage::code_snapshot::load(store, root));
    Ok(snapshot.transpose()?.as_ref().map(InputFingerprints::of_snapshot))
}

/// Visits the inputs and outputs of steps. The inputs of a single-step run come from another run.
pub fn visit_steps(entries: RunLogEntries, visit: &mut dyn FnMut(Digest)) -> Result<(), Error> {
    for entry in entries {
        match entry? {
            RunLogEntry::Node(node) => visit_step(&node, visit),
            RunLogEntry::Repeated(folded) => {
                folded.nodes.iter().for_each(|node| visit_step(node, visit));
            }
            RunLogEntry::Frame(_) => {}
        }
    }
    Ok(())
}

fn visit_step(node: &NodeRecord, visit: &mut dyn FnMut(Digest)) {
    visit_values(&node.outputs, visit);
    node.attempts.iter().for_each(|attempt| visit_values(&attempt.parameters, visit));
}

fn visit_values(values: &[(Arc<str>, Value)], visit: &mut dyn FnMut(Digest)) {
    for (name, value) in values {
        large_value::blobs_of(name, value).into_iter().for_each(&mut *visit);
    }
}

#[cfg(test)]
mod tests {
    use dagmar_common::artifact::ArtifactFile;
    use dagmar_common::record::NodeStatus;
    use dagmar_storage::{ManifestContent, ManifestEntry};

    use super::*;
    use crate::testing::{node, run_log_of};

    #[test]
    fn artifacts_snapshots_and_large_values_are_visited() {
        let [file, text, source] = [1, 2, 3].map(|byte| Digest([byte; 32]));
        let content = ManifestContent::File { blob: source, size: 1, is_executable: false };
        let manifest = CodeManifest::new(vec![ManifestEntry { path: "a.py".into(), content }])
            .unwrap()
            .encode();
        let snapshot = Digest::of(&manifest);

        let output = ArtifactFile {
            path: "out.csv".into(),
            blob: file,
            size: 3,
            is_executable: false,
            is_stored: true,
        };
        let output = output.to_output();
        let mut step = node("step", NodeStatus::Succeeded);
        step.outputs =
            vec![(output.key, output.value), ("x".into(), large_value::reference(text, 9))];
        let mut run_log = run_log_of(vec![RunLogEntry::Node(step)]);
        run_log.record.context.code_snapshot = Some(snapshot);

        let (mut visited, read) = (Vec::new(), |_| Ok(manifest.clone()));
        visit_run(run_log, &read, &mut |blob| visited.push(blob)).unwrap();
        assert_eq!(visited, [snapshot, source, file, text]);
    }
}
