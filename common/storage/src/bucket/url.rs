//! The URLs of inputs, and which of them a process may read.
//!
//! A worker reads inputs with its own credentials, which may allow more than the submitter's.
//! [`AllowedInputs`] limits it to the prefixes that the operator gave with `--allow-input`.

use std::fmt;
use std::sync::Arc;

use dagmar_types::error::{Code, Error};
use object_store::ObjectStore;
use object_store::path::Path as Key;

use super::{Bucket, RETRY_TIMEOUT};
use crate::store_errors;

/// An object or a prefix, in normal form. Everything after the bucket is the key as it is: there
/// are no escapes and no query, so a URL cannot choose an endpoint or credentials.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectUrl {
    pub(super) bucket: Bucket,
    pub(super) key: Key,
}

impl ObjectUrl {
    pub fn parse(text: &str) -> Result<ObjectUrl, Error> {
        let invalid = || {
            Error::new(
                Code::Usage,
                format!("invalid bucket URL {}", text.escape_debug()),
            )
        };
        let (bucket, key) = Bucket::split(text).ok_or_else(|| {
            invalid().with_help("use s3://BUCKET/KEY, gs://BUCKET/KEY or az://CONTAINER/KEY")
        })?;
        let key = Key::parse(key).map_err(|_| invalid().with_detail(UNSUPPORTED_KEY))?;
        Ok(ObjectUrl { bucket, key })
    }

    pub(super) fn contains(&self, other: &ObjectUrl) -> bool {
        self.bucket == other.bucket && other.key.prefix_matches(&self.key)
    }

    pub(super) fn open_bucket(&self) -> Result<Arc<dyn ObjectStore>, Error> {
        self.bucket.open(None, RETRY_TIMEOUT).map_err(|error| {
            Error::new(Code::Storage, format!("cannot access {}", self.bucket))
                .with_detail(store_errors::cause(&error))
                .with_help(self.bucket.provider.credentials_help())
        })
    }
}

pub(super) const UNSUPPORTED_KEY: &str =
    "a key cannot contain `//`, control characters, or the segments `.` and `..`";

impl fmt::Display for ObjectUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.bucket, self.key)
    }
}

/// The objects that submissions may make a process read with its own credentials.
#[derive(Clone, Debug)]
pub enum AllowedInputs {
    /// For a process that belongs to the submitter.
    Any,
    Below(Vec<ObjectUrl>),
}

impl AllowedInputs {
    pub(super) fn check(&self, url: &ObjectUrl) -> Result<(), Error> {
        let AllowedInputs::Below(prefixes) = self else {
            return Ok(());
        };
        if prefixes.iter().any(|prefix| prefix.contains(url)) {
            return Ok(());
        }
        let parent = format!("{}/{}", url.bucket, url.key.parent().unwrap_or_default());
        let help = format!("ask the operator to start the worker with `--allow-input {parent}`");
        Err(Error::new(Code::Forbidden, format!("this worker may not read {url}")).with_help(help))
    }
}
