//! Moves one blob or chunk to or from the cluster's shared store: by a presigned URL where that
//! works, and otherwise through the coordinator.
//!
//! Each method makes one attempt. `dagmar_storage::transfer` calls them, repeats them after
//! transient errors, and verifies what they return. Each attempt gets a new URL, so a URL cannot
//! expire while its transfer waits.

use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::{Buf as _, Bytes};
use dagmar_proto::convert::{blob_chunks, digest_bytes, digests};
use dagmar_proto::v1;
use dagmar_storage::http_client::StoreClient;
use dagmar_storage::transfer::{
    BlobTransport, ChunkList, LinkHealth, SizedBlob, Stored, WHOLE_BYTES_MAX,
};
use dagmar_storage::{SIGNED_UPLOAD_BYTES_MIN, SignedRequest};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::Digest;
use tokio_stream::Stream;
use tonic::codegen::http::{Request, Response, StatusCode, header};

use super::RemoteBlobs;
use super::reach::Reach;
use crate::client::calls::malformed_error;

/// A firewall may drop packets without an answer. Users behind one wait this long, once.
const FIRST_PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// If the store has answered before, silence is more likely to come from a busy link.
const LATER_PROBE_TIMEOUT: Duration = Duration::from_secs(20);
/// A store that fails some of its requests is still within reach.
const PROBE_ATTEMPTS: usize = 4;
/// With these answers to a download, the coordinator is asked instead. The blob may be stored as a
/// list of chunks, and an empty blob has no range.
const NO_CONTENT: [StatusCode; 2] = [StatusCode::NOT_FOUND, StatusCode::RANGE_NOT_SATISFIABLE];

impl RemoteBlobs<'_> {
    async fn uses_urls(&self, reach: &Reach) -> Result<bool, Error> {
        Ok(self.options.has_urls && reach.is_direct(self.probe()).await?)
    }

    /// Whether this host reaches the store. The content is compared, because a name such as
    /// `localhost` can lead to another server here than on the coordinator.
    async fn probe(&self) -> Result<bool, Error> {
        let probe = self
            .call(self.service().probe_store(v1::ProbeStoreRequest {}))
            .await?;
        let Some(request) = probe.request.map(from_wire) else {
            return Ok(false);
        };
        // A host without root certificates, for example, can still use the coordinator.
        let Ok(client) = self.http_client() else {
            return Ok(false);
        };
        let timeout = if self.link.has_reached_store.load(Ordering::Relaxed) {
            LATER_PROBE_TIMEOUT
        } else {
            FIRST_PROBE_TIMEOUT
        };

        let attempts = async {
            for _ in 0..PROBE_ATTEMPTS {
                let response = client
                    .send(request.clone().into_get()?, WHOLE_BYTES_MAX)
                    .await;
                if response.is_ok_and(|response| *response.body() == probe.store_id) {
                    return Ok::<_, Error>(true);
                }
            }
            Ok(false)
        };
        if tokio::time::timeout(timeout, attempts).await == Ok(Ok(true)) {
            self.link.has_reached_store.store(true, Ordering::Relaxed);
            return Ok(true);
        }
        // The store may be down for everybody. Then this second probe fails, and we report its error
        // instead of concluding that only this machine cannot reach the store.
        self.call(self.service().probe_store(v1::ProbeStoreRequest {}))
            .await?;
        Ok(false)
    }

    fn http_client(&self) -> Result<StoreClient, Error> {
        // The coordinator signs an `http:` URL only if its operator has chosen such an endpoint.
        self.link
            .http
            .get_or_init(|| StoreClient::new(true))
            .clone()
    }

    /// Sends a request to the store, and tells `reach` how it went.
    async fn send_and_record(
        &self,
        reach: &Reach,
        request: Request<Bytes>,
        also_accepted: &[StatusCode],
    ) -> Result<Response<Bytes>, Error> {
        let started_at = Instant::now();
        let result = match self.http_client()?.send(request, WHOLE_BYTES_MAX).await {
            Ok(response) if also_accepted.contains(&response.status()) => return Ok(response),
            sent => sent.and_then(require_success),
        };
        if result.is_ok() {
            reach.record_success().await;
        } else {
            reach.record_failure(started_at).await;
        }
        result
    }

    async fn upload_url(&self, blob: Digest, size: u64) -> Result<Option<SignedRequest>, Error> {
        if size < SIGNED_UPLOAD_BYTES_MIN || !self.uses_urls(&self.link.uploads).await? {
            return Ok(None);
        }
        let digest = blob.0.to_vec();
        let request = v1::SignUploadRequest { digest, size };
        let signed = self.call(self.service().sign_upload(request)).await?;
        Ok(signed.request.map(from_wire))
    }

    /// Uploads a blob. Returns false if it has to pass through the coordinator instead.
    async fn put_by_url(&self, blob: Digest, bytes: Bytes) -> Result<bool, Error> {
        let size = bytes.len() as u64;
        let Some(signed) = self.upload_url(blob, size).await? else {
            return Ok(false);
        };
        let exists = [StatusCode::PRECONDITION_FAILED];
        let response = self
            .send_and_record(&self.link.uploads, signed.into_put(bytes)?, &exists)
            .await?;
        if response.status().is_success() {
            return Ok(true);
        }
        // A URL cannot overwrite an object. Either an earlier upload has stored this blob, or the
        // object is truncated, and the coordinator has to replace it.
        Ok(self.absent(&[SizedBlob { blob, size }]).await?.is_empty())
    }

    /// Downloads a range of an object. Returns None if the coordinator has to be asked instead.
    async fn get_by_url(
        &self,
        blob: Digest,
        range: Range<u64>,
    ) -> Result<Option<Response<Bytes>>, Error> {
        let reach = &self.link.downloads;
        if !self.uses_urls(reach).await? {
            return Ok(None);
        }
        let digest = blob.0.to_vec();
        let request = v1::SignDownloadRequest { digest };
        let Some(signed) = self
            .call(self.service().sign_download(request))
            .await?
            .request
        else {
            return Ok(None);
        };

        let range = format!("bytes={}-{}", range.start, range.end - 1);
        let request = from_wire(signed).with_header("range", &range).into_get()?;
        let response = self.send_and_record(reach, request, &NO_CONTENT).await?;
        Ok(response.status().is_success().then_some(response))
    }

    /// Reads an object through the coordinator, and joins the messages of the response.
    async fn read_blob(
        &self,
        blob: Digest,
        range: Option<v1::BlobRange>,
    ) -> Result<v1::ReadBlobResponse, Error> {
        let digest = blob.0.to_vec();
        let request = v1::ReadBlobRequest { digest, range };
        let mut messages = self.call(self.service().read_blob(request)).await?;
        let mut joined = self.convert(messages.message().await)?.unwrap_or_default();
        while let Some(message) = self.convert(messages.message().await)? {
            joined.data.extend(message.data);
        }
        Ok(joined)
    }
}

impl BlobTransport for RemoteBlobs<'_> {
    fn health(&self) -> &LinkHealth {
        &self.link.health
    }

    /// The coordinator hashes what it receives, and a URL is signed with the hash of its blob.
    fn verifies_uploads(&self) -> bool {
        true
    }

    async fn pin(&self, blobs: &[Digest]) -> Result<(), Error> {
        let request = v1::PinBlobsRequest {
            digests: digest_bytes(blobs.iter().copied()),
            owner: self.owner,
        };
        self.call(self.service().pin_blobs(request)).await?;
        Ok(())
    }

    async fn absent(&self, blobs: &[SizedBlob]) -> Result<Vec<Digest>, Error> {
        let request = v1::FindMissingChunksRequest {
            digests: digest_bytes(blobs.iter().map(|sized| sized.blob)),
            sizes: blobs.iter().map(|sized| sized.size).collect(),
        };
        let response = self
            .call(self.service().find_missing_chunks(request))
            .await?;
        digests(&response.digests).map_err(malformed_error)
    }

    async fn put(&self, blob: Digest, bytes: Bytes) -> Result<(), Error> {
        let size = bytes.len() as u64;
        if !self.put_by_url(blob, bytes.clone()).await? {
            // A slow link may take any time. A dead connection is noticed by its keepalives.
            self.convert(self.service().put_blobs(messages(blob, bytes)).await)?;
        }
        (self.on_progress)(size);
        Ok(())
    }

    async fn put_list(&self, list: &ChunkList) -> Result<(), Error> {
        // There is no time limit: if the store has another list, the coordinator reads the file.
        let encoded = messages(list.file(), Bytes::from(list.to_bytes()));
        self.convert(self.service().put_chunk_list(encoded).await)?;
        Ok(())
    }

    async fn get(&self, blob: Digest) -> Result<Stored, Error> {
        if let Some(response) = self.get_by_url(blob, 0..WHOLE_BYTES_MAX).await? {
            return Ok(match object_size(&response) {
                Some(size) if size > WHOLE_BYTES_MAX => Stored::Oversized { size },
                _ => Stored::Whole(response.into_body()),
            });
        }

        let response = self.read_blob(blob, None).await?;
        if response.is_chunk_list {
            return ChunkList::from_bytes(blob, &response.data).map(Stored::Chunked);
        }
        Ok(match response.oversized_bytes {
            0 => Stored::Whole(response.data.into()),
            size => Stored::Oversized { size },
        })
    }

    async fn get_range(&self, blob: Digest, range: Range<u64>) -> Result<Bytes, Error> {
        if let Some(response) = self.get_by_url(blob, range.clone()).await? {
            return Ok(response.into_body());
        }
        let Range { start, end } = range;
        let response = self
            .read_blob(blob, Some(v1::BlobRange { start, end }))
            .await?;
        Ok(response.data.into())
    }

    async fn discard_corrupt(&self, blob: Digest) -> Result<bool, Error> {
        let digest = blob.0.to_vec();
        let request = v1::DiscardCorruptBlobRequest { digest };
        let response = self
            .call(self.service().discard_corrupt_blob(request))
            .await;
        Ok(response?.is_discarded)
    }
}

/// Fails unless the store has carried out a transfer.
fn require_success(response: Response<Bytes>) -> Result<Response<Bytes>, Error> {
    if !response.status().is_success() {
        // The body is left out, because a server may repeat the signature in it.
        let message = format!("the cluster's store answered {}", response.status());
        return Err(Error::new(Code::StoreUnavailable, message)
            .with_help("dagmar doctor    checks the store"));
    }
    // A proxy may block a transfer with a page of its own and status 200. An upload would then be
    // lost, and an intact blob would look corrupt. A store always names the object's ETag.
    if !response.headers().contains_key(header::ETAG) {
        let message = "the cluster's store did not confirm a transfer";
        return Err(Error::new(Code::StoreUnavailable, message)
            .with_detail("the response has no ETag")
            .with_help("check the proxies between this host and the store"));
    }
    Ok(response)
}

fn from_wire(request: v1::PresignedRequest) -> SignedRequest {
    SignedRequest {
        url: request.url,
        headers: request.headers.into_iter().collect(),
    }
}

fn messages(blob: Digest, bytes: Bytes) -> impl Stream<Item = v1::BlobChunk> + Send + 'static {
    // Reading from memory cannot fail.
    tokio_stream::iter(blob_chunks(blob, bytes.reader()).map_while(Result::ok))
}

/// The size of the whole object, from a header such as `Content-Range: bytes 0-9/100`.
fn object_size(response: &Response<Bytes>) -> Option<u64> {
    let range = response.headers().get(header::CONTENT_RANGE)?;
    let (_, size) = range.to_str().ok()?.rsplit_once('/')?;
    size.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_of_a_proxy_is_not_a_successful_transfer() {
        let page = Response::new(Bytes::from("uploads are blocked"));
        let error = require_success(page).unwrap_err();
        assert_eq!(error.code, Code::StoreUnavailable);

        let stored = Response::builder().header(header::ETAG, "\"1\"");
        require_success(stored.body(Bytes::new()).unwrap()).unwrap();
    }
}
