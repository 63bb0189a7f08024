//! Accesses buckets of Amazon S3, Google Cloud Storage and Azure Blob Storage.
//!
//! A run can take an object or a prefix as an input. Such an input is not copied: the submission
//! records the version of each object, and workers later download exactly those versions.

mod download;
mod pin;
mod provider;
#[cfg(test)]
mod tests;
mod url;
mod watch;

use dagmar_types::error::{Code, Error};
pub use download::BucketReader;
pub use pin::{pin_dir, pin_file};
pub(crate) use provider::{Bucket, Provider, RETRY_TIMEOUT};
use tokio::runtime::{Builder, Runtime};
pub use url::{AllowedInputs, ObjectUrl};
pub use watch::{AllowedPrefixes, ListedObject, WatchedPrefix};

/// Requests that are in flight for one input.
const CONCURRENT_REQUESTS: usize = 32;

pub fn is_url(text: &str) -> bool {
    Provider::of(text).is_some()
}

/// A runtime whose one worker thread serves the connections, so that the calling thread can block
/// on writing what it receives.
pub(crate) fn runtime() -> Result<Runtime, Error> {
    let built = Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build();
    built.map_err(|error| Error::wrap(Code::Internal, "cannot start a runtime", error))
}

/// Azure quotes an ETag in a header, but not in a listing.
pub(crate) fn unquoted(e_tag: &str) -> &str {
    e_tag.trim_matches('"')
}
