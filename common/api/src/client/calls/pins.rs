//! Protects a client's uploads from garbage collection until it has submitted the run that refers
//! to them.
//!
//! The client pins its blobs under a random upload ID. The leader keeps the pins while a `HoldPins`
//! call is open, so they also end if the client is killed.

use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use dagmar_daemon::tasks;
use dagmar_proto::v1;
use dagmar_proto::v1::blob_service_client::BlobServiceClient;
use dagmar_types::namespace::Namespace;
use tokio::task::JoinHandle;

use crate::client::Client;
use crate::client::connection::Connection;

const RECONNECT_DELAY: Duration = Duration::from_secs(1);

/// Dropping this ends the call, and so releases the pins.
pub(super) struct HeldPins {
    upload_id: u64,
    call: JoinHandle<()>,
}

impl Drop for HeldPins {
    fn drop(&mut self) {
        self.call.abort();
    }
}

impl Client {
    /// The owner for the pins of all uploads until the next submission.
    pub(crate) fn pin_owner(&self) -> v1::PinOwner {
        let mut pins = self.pins.lock().unwrap_or_else(PoisonError::into_inner);
        let held = pins.get_or_insert_with(|| {
            // Each `RandomState` has its own random key.
            let upload_id = RandomState::new().hash_one(0);
            let call = hold(self.connection.clone(), self.namespace.clone(), upload_id);
            HeldPins {
                upload_id,
                call: tasks::spawn_on(self.runtime.handle(), call),
            }
        });
        v1::PinOwner {
            fence: 0,
            upload_id: held.upload_id,
        }
    }

    /// Takes the pins of the uploads so far. Keep them until the submission has been answered.
    pub(super) fn take_pins(&self) -> Option<HeldPins> {
        let mut pins = self.pins.lock().unwrap_or_else(PoisonError::into_inner);
        pins.take()
    }
}

/// Keeps a `HoldPins` call open until this task is aborted, and reopens it whenever it ends.
async fn hold(connection: Arc<Mutex<Connection>>, namespace: Namespace, upload_id: u64) {
    loop {
        let current = connection
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone();
        let mut service = BlobServiceClient::new(current.in_namespace(&namespace));
        // Errors are left to the upload itself, which meets them too, and replaces the connection.
        if let Ok(response) = service.hold_pins(v1::HoldPinsRequest { upload_id }).await {
            let _ = response.into_inner().message().await;
        }
        tokio::time::sleep(RECONNECT_DELAY).await;
    }
}
