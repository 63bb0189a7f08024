//! The files that have changed since a run, for the commands that do not use only the service yet.

use std::fs::File;

use dagmar_api::{RunLog, RunService};
use dagmar_common::error::Error;
use dagmar_common::ids::Digest;
use dagmar_common::record::words;
use dagmar_runs::BlobSource;
use dagmar_runs::diff::message;
use dagmar_runs::inputs::InputFiles;
pub use dagmar_runs::inputs::task_at;
use dagmar_storage::files::private_temp_dir;
use dagmar_storage::{BlobStore, CodeManifest, InputFingerprints};

use super::Session;
use crate::render::diff;

const LISTED_MAX: usize = 10;

struct Downloads<'a>(&'a dyn RunService, BlobStore);

impl BlobSource for Downloads<'_> {
    fn open_blob(&self, blob: Digest) -> Result<File, Error> {
        self.0.download_blobs(&[blob], &self.1).and_then(|()| self.1.read(blob))
    }

    fn blob_sizes(&self, blobs: &[Digest]) -> Result<Vec<(Digest, u64)>, Error> {
        self.0.download_blobs(blobs, &self.1).map(|()| self.1.sizes(blobs))
    }
}

fn with_files<T>(
    session: &Session,
    call: impl FnOnce(InputFiles<'_>) -> Result<T, Error>,
) -> Result<T, Error> {
    if session.cluster.is_none() {
        return call(InputFiles::of_backend(&session.directory)?);
    }
    let temp = private_temp_dir()?;
    let blobs = &Downloads(&*session.service, BlobStore::open(temp.path())?);
    call(InputFiles { blobs, history: session.project.history(), working_tree: None })
}

pub fn tell_changed(session: &Session, run_log: RunLog, code: Option<Digest>) -> Result<(), Error> {
    let changes = with_files(session, |files| files.changed_since(run_log, code))?;
    let more = changes.len().saturating_sub(LISTED_MAX);
    for change in changes.into_iter().take(LISTED_MAX) {
        session.hint(&format!("  changed since: {}", diff::line(&message(change)).trim()));
    }
    if more > 0 {
        session.hint(&format!("  and {}", words::format_count(more as u64, "more file")));
    }
    Ok(())
}

pub fn project(session: &Session, manifest: Digest) -> Result<InputFingerprints, Error> {
    let manifest = with_files(session, |files| files.blobs.read_blob(manifest))?;
    Ok(InputFingerprints::of(&CodeManifest::decode(&manifest)?))
}
