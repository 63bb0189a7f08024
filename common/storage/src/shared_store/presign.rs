//! Presigned URLs, with which a host that has no credentials reads or writes one blob of a bucket.
//!
//! Whoever has such a URL can use it, so it must never appear in a log or in an error.
//!
//! A blob is named by its hash, and readers check that hash, so downloads are safe with any cloud
//! provider. A presigned upload, however, bypasses the coordinator that would verify it. We sign
//! one only if the storage server itself refuses bytes that do not match the hash, and headers that
//! were not signed. Only the S3 API can do that, and not every server that offers it does. So we
//! first attempt some dishonest uploads, and check that the server refuses them.

mod probe;
mod s3_upload;

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use dagmar_types::collections::SortedMap;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::Digest;
use http::Method;
use object_store::path::Path as Key;
use object_store::signer::Signer;
use tokio::sync::Mutex;

use self::s3_upload::{IfExists, UploadSigner};
use super::{NAME_KEY, SharedStore};
use crate::store_errors;
use crate::transfer::{SizedBlob, WHOLE_BYTES_MAX};

/// A request must start within this time. Once it has started, it may take longer.
const URL_LIFETIME: Duration = Duration::from_secs(300);
/// A smaller blob is not worth a second round trip, so it is uploaded through a coordinator.
pub const SIGNED_UPLOAD_BYTES_MIN: u64 = 256 << 10;
/// The result of a probe is trusted for this long, because the server may be replaced.
const PROBE_LIFETIME: Duration = Duration::from_secs(600);
/// Signing may have to ask another service for credentials or for the signature.
const SIGNING_TIMEOUT: Duration = Duration::from_secs(10);

/// A URL with the headers that must be sent to it. It has no `Debug`, to keep it out of logs.
#[derive(Clone)]
pub struct SignedRequest {
    pub url: String,
    pub headers: SortedMap<String, String>,
}

impl SignedRequest {
    pub fn into_put(self, body: Bytes) -> Result<http::Request<Bytes>, Error> {
        self.into_request(Method::PUT, body)
    }

    pub fn into_get(self) -> Result<http::Request<Bytes>, Error> {
        self.into_request(Method::GET, Bytes::new())
    }

    pub fn with_header(mut self, name: &str, value: &str) -> SignedRequest {
        self.headers.insert(name.to_owned(), value.to_owned());
        self
    }

    fn into_request(self, method: Method, body: Bytes) -> Result<http::Request<Bytes>, Error> {
        let mut request = http::Request::builder().method(method).uri(self.url);
        for (name, value) in self.headers {
            request = request.header(name, value);
        }
        request
            .body(body)
            .map_err(|error| Error::wrap(Code::Internal, "a presigned request is invalid", error))
    }
}

/// Signs URLs for all namespaces of one store. The default signs none.
#[derive(Debug, Default)]
pub struct Presigner {
    downloads: Option<Arc<dyn Signer>>,
    uploads: Option<UploadSigner>,
    last_probe: Mutex<Option<ProbeResult>>,
}

#[derive(Clone, Copy, Debug)]
struct ProbeResult {
    at: Instant,
    has_passed: bool,
}

impl Presigner {
    /// Prepares to sign with this host's credentials. It sends no request.
    pub fn new(store: &SharedStore) -> Result<Presigner, Error> {
        let uploads = UploadSigner::for_store(store.url());
        Ok(Presigner {
            downloads: store.signer.clone(),
            uploads: uploads.map_err(|error| store.error("writing", &error))?,
            last_probe: Mutex::default(),
        })
    }

    /// Whether the store is of a kind that has URLs.
    pub fn has_urls(&self) -> bool {
        self.downloads.is_some()
    }

    /// Signs a download of a blob from the namespace of `store`. None if that is not possible.
    pub async fn download(&self, store: &SharedStore, blob: Digest) -> Option<SignedRequest> {
        self.sign_get(&store.key(blob)).await
    }

    /// Signs a download of the file that identifies the store. A host fetches it to check that
    /// presigned URLs lead it to the right store.
    pub async fn store_id(&self, store: &SharedStore) -> Option<SignedRequest> {
        self.sign_get(&store.root.clone().join(NAME_KEY)).await
    }

    async fn sign_get(&self, key: &Key) -> Option<SignedRequest> {
        let signer = self.downloads.as_ref()?;
        let signing = signer.signed_url(Method::GET, key, URL_LIFETIME);
        let Ok(signed) = tokio::time::timeout(SIGNING_TIMEOUT, signing).await else {
            return None;
        };
        match signed {
            Ok(url) => Some(SignedRequest {
                url: url.into(),
                headers: SortedMap::new(),
            }),
            // Some kinds of credentials, such as a bearer token, give access but cannot sign.
            Err(error) => {
                tracing::debug!("cannot sign a URL: {}", store_errors::cause(&error));
                None
            }
        }
    }

    /// Signs an upload of exactly this content to the namespace of `store`. Returns None if the
    /// blob must pass through a coordinator.
    pub async fn upload(
        &self,
        store: &SharedStore,
        content: SizedBlob,
    ) -> Result<Option<SignedRequest>, Error> {
        let Some(signer) = &self.uploads else {
            return Ok(None);
        };
        // A blob above `WHOLE_BYTES_MAX` is stored in chunks, so one URL cannot upload it.
        if !(SIGNED_UPLOAD_BYTES_MIN..=WHOLE_BYTES_MAX).contains(&content.size) {
            return Ok(None);
        }
        if !self.passes_probe(signer, store).await? {
            return Ok(None);
        }
        let key = store.key(content.blob);
        let signed = signer.sign(&key, content, IfExists::Refuse).await;
        signed
            .map(Some)
            .map_err(|error| store.error("writing", &error))
    }

    /// Probes the server, unless we have a recent result.
    async fn passes_probe(
        &self,
        signer: &UploadSigner,
        store: &SharedStore,
    ) -> Result<bool, Error> {
        // We hold the lock during the probe, so that concurrent callers wait for its result instead
        // of starting probes of their own.
        let mut last_probe = self.last_probe.lock().await;
        if let Some(result) = *last_probe
            && result.at.elapsed() < PROBE_LIFETIME
        {
            return Ok(result.has_passed);
        }

        let has_passed = probe::run(signer, store).await?;
        *last_probe = Some(ProbeResult {
            at: Instant::now(),
            has_passed,
        });
        Ok(has_passed)
    }
}
