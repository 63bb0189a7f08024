//! The trace of one step, on the side of a service's client.

use dagmar_api::RunService;
use dagmar_common::error::Error;
use dagmar_common::ids::Digest;
use dagmar_storage::trace::Trace;
use dagmar_storage::{BlobStore, files};

use crate::blobs::ServiceBlobs;

/// Downloads a trace, and merges its shared inputs into its own.
pub fn download(service: &dyn RunService, blob: Digest) -> Result<Trace, Error> {
    let temp = files::private_temp_dir()?;
    let blobs = ServiceBlobs {
        service,
        cache: &BlobStore::open(temp.path())?,
    };
    let mut trace = Trace::load(&blobs, blob)?;
    let shared = trace.load_shared_inputs(&blobs)?;
    trace.inputs.extend(shared.inputs);
    trace.inputs.sort_unstable();
    Ok(Trace {
        shared_inputs: None,
        ..trace
    })
}
