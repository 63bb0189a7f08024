//! The calls with which workers and clients keep blobs from being deleted.
//!
//! Before a caller uploads a blob or relies on an existing one, it pins the blob, and garbage
//! collection then spares it. A worker's pins last until the run of its lease ends. A client's pins
//! belong to an upload, which it keeps alive with an open `HoldPins` stream.

use dagmar_access::auth::caller::Caller;
use dagmar_proto::transport::ResponseStream;
use dagmar_proto::v1;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{Digest, Fence};
use futures_util::stream;

use super::BlobGrpc;

impl BlobGrpc {
    /// Returns when the blobs are pinned, and no earlier deletion can remove them any more.
    pub(super) async fn pin(
        &self,
        caller: Caller,
        owner: Option<v1::PinOwner>,
        blobs: &[Digest],
    ) -> Result<(), Error> {
        let (Some(owner), Some(pins)) = (owner, self.blobs.pins()) else {
            return Ok(());
        };
        // A worker sends its fence (lease number), which is never 0. So 0 means a client's upload.
        if owner.fence == 0 {
            return pins.pin_for_upload(owner.upload_id, blobs).await;
        }
        let fence = Fence(owner.fence);
        if let Err(mut error) = self.leased_step(caller, fence).await {
            // A worker that was cut off gets its expired lease back when it reconnects, or is told
            // to drop the trial. Until then it must keep its results, and not fail the step.
            error.code = Code::Busy;
            return Err(error);
        }
        pins.pin_for_lease(fence, blobs).await
    }

    /// A stream without messages, which holds the pins of an upload until the client goes away.
    pub(super) fn hold_upload(
        &self,
        id: u64,
    ) -> Result<ResponseStream<v1::HoldPinsResponse>, Error> {
        let held = self.blobs.pins().map(|pins| pins.hold_upload(id));
        let guard = held.transpose()?;
        Ok(Box::pin(stream::once(async move {
            let _guard = guard;
            std::future::pending().await
        })))
    }
}
