//! Tests whether an S3 server restricts a presigned upload to the content for which it was signed.
//!
//! The probe tries what a dishonest holder of a URL would try, on a key that nothing else reads.
//! The parent module signs uploads only if the server refuses all of that, and accepts the honest
//! request.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::Digest;
use http::StatusCode;
use md5::{Digest as _, Md5};
use object_store::ObjectStoreExt as _;
use object_store::path::Path as Key;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use super::SignedRequest;
use super::s3_upload::{
    ALGORITHM_HEADERS, CHECKSUM_HEADER, IfExists, LENGTH_HEADER, UnsignedHeaders, UploadSigner,
    checksum,
};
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
    #[error("it lets them copy another object")]
    AllowsCopy,
    #[error("it lets them encrypt an object with the uploader's key")]
    AllowsEncryption,
    #[error("it lets them overwrite an object")]
    AllowsOverwrite,
    #[error("it does not answer the requests that test them")]
    NoClearAnswer,
}

/// Returns how uploads to this store must be signed, or None if they must not be. Fails if the
/// store is unavailable.
pub(super) async fn run(
    signer: &UploadSigner,
    store: &SharedStore,
) -> Result<Option<UnsignedHeaders>, Error> {
    let probe = Probe {
        signer,
        store,
        key: store.root.clone().join(PROBE_KEY),
        client: StoreClient::new(true)?,
    };
    if let Ok(unsigned_headers) = probe.choose_signature().await {
        return Ok(Some(unsigned_headers));
    }

    // An outage must not be remembered as a flaw of the server. So a failure counts only if it
    // happens again after an ordinary write has succeeded.
    let written = store.store.put(&probe.key, CONTENT.into()).await;
    written.map_err(|error| store.error("writing", &error))?;
    let chosen = probe.choose_signature().await;
    if let Err(flaw) = chosen {
        tracing::warn!(
            "cannot use presigned uploads with {}: {flaw}; uploads pass through the coordinators",
            store.url()
        );
    }
    Ok(chosen.ok())
}

/// Asks the server to encrypt the object with a key that only the uploader knows (SSE-C).
fn with_own_key(request: SignedRequest) -> SignedRequest {
    let key = [1_u8; 32];
    let key_hash: [u8; 16] = Md5::digest(key).into();
    let header = |name: &str| format!("x-amz-server-side-encryption-customer-{name}");
    request
        .with_header(&header("algorithm"), "AES256")
        .with_header(&header("key"), &BASE64_STANDARD.encode(key))
        .with_header(&header("key-md5"), &BASE64_STANDARD.encode(key_hash))
}

struct Probe<'a> {
    signer: &'a UploadSigner,
    store: &'a SharedStore,
    key: Key,
    client: StoreClient,
}

impl Probe<'_> {
    /// Finds a way of signing uploads with which the server passes all tests.
    async fn choose_signature(&self) -> Result<UnsignedHeaders, Flaw> {
        let Err(flaw) = self.test(UnsignedHeaders::Obeyed).await else {
            return Ok(UnsignedHeaders::Obeyed);
        };
        if flaw == Flaw::AllowsEncryption {
            self.test(UnsignedHeaders::ObeyedWithEncryption).await?;
            return Ok(UnsignedHeaders::ObeyedWithEncryption);
        }

        // The server may object to the protective headers. They can be left out only if it refuses
        // unsigned headers in general, even a harmless one.
        let plain = self
            .sign(CONTENT.len() as u64, UnsignedHeaders::Refused)
            .await?;
        let extended = plain.with_header("x-amz-storage-class", "STANDARD");
        if self.accepts(&extended, CONTENT).await? {
            return Err(flaw);
        }
        self.test(UnsignedHeaders::Refused).await?;
        Ok(UnsignedHeaders::Refused)
    }

    /// Tries each attack on an upload that is signed in the given way, and returns the first flaw.
    async fn test(&self, unsigned_headers: UnsignedHeaders) -> Result<(), Flaw> {
        let size = CONTENT.len() as u64;
        let honest = self.sign(size, unsigned_headers).await?;
        if !self.accepts(&honest, CONTENT).await? {
            return Err(Flaw::RefusesUpload);
        }

        // Send other content, also while naming another checksum algorithm.
        if self.accepts(&honest, FORGED).await? {
            return Err(Flaw::IgnoresChecksum);
        }
        for header in ALGORITHM_HEADERS {
            let other_algorithm = honest.clone().with_header(header, "CRC32");
            if self.accepts(&other_algorithm, FORGED).await? {
                return Err(Flaw::IgnoresChecksum);
            }
        }

        // Change the headers that the signature covers.
        let forged_checksum = checksum(Digest::of(FORGED));
        let other_checksum = honest
            .clone()
            .with_header(CHECKSUM_HEADER, &forged_checksum);
        let shorter = self.sign(size - 1, unsigned_headers).await?;
        let other_length = shorter.with_header(LENGTH_HEADER, &size.to_string());
        if self.accepts(&other_checksum, FORGED).await?
            || self.accepts(&other_length, CONTENT).await?
        {
            return Err(Flaw::IgnoresSignature);
        }

        // Turn the upload into a copy of another object.
        let copy = honest
            .clone()
            .with_header("x-amz-copy-source", &self.copy_source());
        if self.accepts(&copy, CONTENT).await? {
            return Err(Flaw::AllowsCopy);
        }

        // A server may report a mismatch only after it has stored the bytes.
        if self.read_back().await.map_err(|_| Flaw::NoClearAnswer)? != CONTENT {
            return Err(Flaw::IgnoresChecksum);
        }
        self.test_overwrite(unsigned_headers).await?;
        if self.accepts(&with_own_key(honest.clone()), CONTENT).await? {
            return Err(Flaw::AllowsEncryption);
        }

        // The refusals prove nothing if the server has meanwhile begun to refuse every write.
        if !self.accepts(&honest, CONTENT).await? {
            return Err(Flaw::RefusesUpload);
        }
        Ok(())
    }

    /// Checks that an upload, signed as it would be for a real host, cannot replace an object.
    async fn test_overwrite(&self, unsigned_headers: UnsignedHeaders) -> Result<(), Flaw> {
        let content = SizedBlob {
            blob: Digest::of(CONTENT),
            size: CONTENT.len() as u64,
        };
        let signing = self
            .signer
            .sign(&self.key, content, unsigned_headers, IfExists::Refuse);
        let request = signing.await.map_err(|_| Flaw::NoClearAnswer)?;
        if self.accepts(&request, CONTENT).await? {
            return Err(Flaw::AllowsOverwrite);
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

    async fn sign(
        &self,
        size: u64,
        unsigned_headers: UnsignedHeaders,
    ) -> Result<SignedRequest, Flaw> {
        let blob = Digest::of(CONTENT);
        let signed = self
            .signer
            .sign(
                &self.key,
                SizedBlob { blob, size },
                unsigned_headers,
                IfExists::Overwrite,
            )
            .await;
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
