//! Tests whether an S3 server restricts a presigned upload to the content for which it was signed.
//!
//! The probe tries what a dishonest holder of a URL would try, on a key that nothing else reads.
//! The parent module signs uploads only if the server refuses all of that, and accepts the honest
//! request.

use bytes::Bytes;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::Digest;
use http::StatusCode;
use object_store::ObjectStoreExt as _;
use object_store::path::Path as Key;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use super::SignedRequest;
use super::s3_upload::{CHECKSUM_HEADER, IfExists, LENGTH_HEADER, UploadSigner, checksum};
use crate::http_client::StoreClient;
use crate::shared_store::{NAME_KEY, SharedStore};
use crate::transfer::{SizedBlob, retry};

const PROBE_KEY: &str = "dagmar-probe-upload";
const CONTENT: &[u8] = b"signed";
/// Has the same length as [`CONTENT`], so that only the checksum tells them apart.
const FORGED: &[u8] = b"forged";
const RESPONSE_BYTES_MAX: u64 = 64 << 10;
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'/')
    .remove(b'-')
    .remove(b'_')
    .remove(b'.');

/// A reason why a server cannot be given presigned uploads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
enum Flaw {
    #[error("it refuses them")]
    RefusesUpload,
    #[error("it accepts content with another SHA-256")]
    IgnoresChecksum,
    #[error("it accepts other headers than those that were signed")]
    IgnoresSignature,
    #[error("it obeys headers that were not signed")]
    ObeysUnsignedHeaders,
    #[error("it lets them overwrite an object")]
    AllowsOverwrite,
    #[error("it does not answer the requests that test them")]
    NoClearAnswer,
}

/// Returns whether uploads to this store may be signed. Fails if the store is unavailable.
pub(super) async fn run(signer: &UploadSigner, store: &SharedStore) -> Result<bool, Error> {
    let probe = Probe {
        signer,
        store,
        key: store.root.clone().join(PROBE_KEY),
        client: StoreClient::new(true)?,
    };
    if probe.test().await.is_ok() {
        return Ok(true);
    }

    // An outage must not be remembered as a flaw of the server. So a failure counts only if it
    // happens again after an ordinary write has succeeded.
    let written = store.store.put(&probe.key, CONTENT.into()).await;
    written.map_err(|error| store.error("writing", &error))?;
    let verdict = probe.test().await;
    if let Err(flaw) = verdict {
        tracing::warn!(
            "cannot use presigned uploads with {}: {flaw}; uploads pass through the coordinators",
            store.url()
        );
    }
    Ok(verdict.is_ok())
}

struct Probe<'a> {
    signer: &'a UploadSigner,
    store: &'a SharedStore,
    key: Key,
    client: StoreClient,
}

impl Probe<'_> {
    /// Tries each attack on an upload, and returns the first flaw.
    async fn test(&self) -> Result<(), Flaw> {
        let size = CONTENT.len() as u64;
        let honest = self.sign(size, IfExists::Overwrite).await?;
        if !self.accepts(&honest, CONTENT).await? {
            return Err(Flaw::RefusesUpload);
        }
        if self.accepts(&honest, FORGED).await? {
            return Err(Flaw::IgnoresChecksum);
        }

        // With headers of its own, an uploader could skip the checksum, encrypt the object, or
        // learn about any other. Each server has different ones, so it must refuse all of them,
        // even a harmless one.
        let copy_source = self.copy_source();
        for (name, value) in [
            ("x-amz-storage-class", "STANDARD"),
            ("x-amz-copy-source", &copy_source),
        ] {
            let extended = honest.clone().with_header(name, value);
            if self.accepts(&extended, CONTENT).await? {
                return Err(Flaw::ObeysUnsignedHeaders);
            }
        }

        // Change the headers that the signature covers.
        let forged_checksum = checksum(Digest::of(FORGED));
        let other_checksum = honest
            .clone()
            .with_header(CHECKSUM_HEADER, &forged_checksum);
        let shorter = self.sign(size - 1, IfExists::Overwrite).await?;
        let other_length = shorter.with_header(LENGTH_HEADER, &size.to_string());
        if self.accepts(&other_checksum, FORGED).await?
            || self.accepts(&other_length, CONTENT).await?
        {
            return Err(Flaw::IgnoresSignature);
        }

        // A server may report a mismatch only after it has stored the bytes.
        if self.read_back().await.map_err(|_| Flaw::NoClearAnswer)? != CONTENT {
            return Err(Flaw::IgnoresChecksum);
        }
        let for_a_host = self.sign(size, IfExists::Refuse).await?;
        if self.accepts(&for_a_host, CONTENT).await? {
            return Err(Flaw::AllowsOverwrite);
        }

        // The refusals prove nothing if the server has meanwhile begun to refuse every write.
        if !self.accepts(&honest, CONTENT).await? {
            return Err(Flaw::RefusesUpload);
        }
        Ok(())
    }

    /// Names an object that exists. Without the encoding, a copy could fail only because the
    /// store's prefix has special characters.
    fn copy_source(&self) -> String {
        let key = self.store.root.clone().join(NAME_KEY);
        let encoded = utf8_percent_encode(key.as_ref(), ESCAPED);
        format!("/{}/{encoded}", self.signer.bucket)
    }

    async fn read_back(&self) -> Result<Bytes, object_store::Error> {
        self.store.store.get(&self.key).await?.bytes().await
    }

    async fn sign(&self, size: u64, if_exists: IfExists) -> Result<SignedRequest, Flaw> {
        let blob = Digest::of(CONTENT);
        let content = SizedBlob { blob, size };
        let signed = self.signer.sign(&self.key, content, if_exists).await;
        signed.map_err(|_| Flaw::NoClearAnswer)
    }

    async fn accepts(&self, request: &SignedRequest, body: &'static [u8]) -> Result<bool, Flaw> {
        retry(|| self.send(request, body))
            .await
            .map_err(|_| Flaw::NoClearAnswer)
    }

    /// Returns whether the server has accepted the request. Fails if it has not judged it at all.
    async fn send(&self, request: &SignedRequest, body: &'static [u8]) -> Result<bool, Error> {
        let request = request.clone().into_put(Bytes::from_static(body))?;
        match self
            .client
            .send(request, RESPONSE_BYTES_MAX)
            .await?
            .status()
        {
            status if status.is_success() => Ok(true),
            StatusCode::BAD_REQUEST | StatusCode::FORBIDDEN | StatusCode::PRECONDITION_FAILED => {
                Ok(false)
            }
            status => Err(Error::new(Code::StoreUnavailable, status.to_string())),
        }
    }
}
