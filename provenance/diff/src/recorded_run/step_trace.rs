//! Downloads the trace of a step through a [`RunService`], for the command line.
//!
//! A trace is one blob, but inputs that many steps share, such as Python's own files, are in
//! another.

use std::io::Read as _;

use dagmar_api::{RunService, ServiceBlobs};
use dagmar_storage::trace::Trace;
use dagmar_storage::{BlobSource as _, BlobStore, files};
use dagmar_types::error::Error;
use dagmar_types::ids::Digest;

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

/// The blob with the output of the result that a trace records. None if the step printed nothing.
pub fn download_log(service: &dyn RunService, trace: Digest) -> Result<Option<Vec<u8>>, Error> {
    let temp = files::private_temp_dir()?;
    let blobs = ServiceBlobs {
        service,
        cache: &BlobStore::open(temp.path())?,
    };
    let result = Trace::load(&blobs, trace)?.result;
    let Some(log) = result.and_then(|result| result.log) else {
        return Ok(None);
    };
    let mut bytes = Vec::new();
    blobs
        .open_blob(log)?
        .read_to_end(&mut bytes)
        .map_err(|error| Error::storage("read", temp.path(), &error))?;
    Ok(Some(bytes))
}
