//! The recorded environments of steps.

use dagmar_common::error::Error;
use dagmar_common::host_environment::HostEnvironment;
use dagmar_common::record::{NodeRecord, RunRecord, Submission};
use dagmar_storage::BlobSource;

use crate::archive::Archive;

/// The environment of a step's last attempt; None if it was not recorded.
pub fn of_step(
    _blobs: &dyn BlobSource,
    _record: &RunRecord,
    _step: &NodeRecord,
) -> Result<Option<HostEnvironment>, Error> {
    Ok(None)
}

/// Makes the steps of a submission rebuild the managed environments of an archived run from their
/// locks.
pub fn pin(
    _blobs: &dyn BlobSource,
    _archive: &Archive,
    _next: &mut Submission,
) -> Result<(), Error> {
    Ok(())
}
