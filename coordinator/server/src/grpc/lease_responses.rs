//! The sending side of the gRPC stream on which the leader tells a worker which attempts to start.
//! A [`Responder`] encodes the messages for one worker, without keeping a copy of large data for
//! each.
//!
//! A long value that the items of a map share is copied to the store once, and all streams send a
//! reference to that copy. If the store is slow or unavailable, they send the value itself. Like
//! everything else that is large, it then travels in small messages.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use dagmar_daemon::tasks;
use dagmar_history::cluster::blobs::ClusterBlobs;
use dagmar_proto::convert::{LongValue, StartEncoder, lease_response};
use dagmar_proto::v1;
use dagmar_types::ids::{Fence, RunNo};
use dagmar_types::lease::{Sequenced, StartTrial, ToWorker};
use dagmar_types::namespace::Namespace;
use dagmar_types::value::Value;
use futures_util::{Stream, stream};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, timeout_at};

/// How long the store may delay the messages to a worker, which include the replies to heartbeats.
const DELAY_MAX: Duration = Duration::from_secs(2);
/// How long a copy is remembered. That keeps its value in memory, even if its run has ended.
const REMEMBER_FOR: Duration = Duration::from_secs(60);
/// A value that could not be copied is tried again after this time.
const RETRY_AFTER: Duration = Duration::from_secs(5);
/// While the remembered values have this size, no further ones are copied.
const REMEMBERED_BYTES_MAX: usize = 128 << 20;

/// Each upload takes a thread, and as much memory as its value.
static UPLOADS: Semaphore = Semaphore::const_new(2);

/// Returns the blobs of a namespace, unless it has not been opened.
pub type FindBlobs = Arc<dyn Fn(&Namespace) -> Option<ClusterBlobs> + Send + Sync>;

/// Holds None until the value is stored, and then the reference to it. The channel closes without a
/// reference if the value cannot be stored.
type PendingReference = watch::Receiver<Option<Value>>;

/// The values that this leader is copying to the store, or has copied recently.
#[derive(Clone, Default)]
pub struct ValueCopies(Arc<Mutex<CopyTable>>);

#[derive(Default)]
struct CopyTable {
    references: HashMap<CopyKey, PendingReference>,
    bytes: usize,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct CopyKey {
    /// A copy is protected from deletion only until its run ends, so runs do not share one.
    run: RunNo,
    /// The address of the value's text, which is much cheaper to compare than the text.
    address: usize,
}

impl ValueCopies {
    /// Call this when the leadership ends, because another leader may delete the copies.
    pub fn forget_all(&self) {
        self.table().references.clear();
    }

    fn table(&self) -> MutexGuard<'_, CopyTable> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts to copy a value, unless another stream has done so. None if there is no room for it.
    fn request(&self, long: &LongValue<'_>, blobs: ClusterBlobs) -> Option<PendingReference> {
        let text = long.value.raw_json();
        let key = CopyKey {
            run: long.trial.name.run,
            address: text.as_ptr().addr(),
        };
        let mut table = self.table();
        if let Some(pending) = table.references.get(&key) {
            return Some(pending.clone());
        }
        if table.bytes + text.len() > REMEMBERED_BYTES_MAX {
            return None;
        }

        let (sender, pending) = watch::channel(None);
        table.references.insert(key, pending.clone());
        table.bytes += text.len();

        let copies = self.clone();
        let fence = long.trial.fence;
        // The task holds the value until the key is removed, so that its address is not reused.
        let value = long.value.clone();
        tasks::spawn(async move {
            let lifetime = match copy_value(blobs, fence, value.clone()).await {
                Some(reference) => {
                    sender.send_replace(Some(reference));
                    REMEMBER_FOR
                }
                None => RETRY_AFTER,
            };
            drop(sender);
            sleep(lifetime).await;

            let mut table = copies.table();
            table.references.remove(&key);
            table.bytes -= value.raw_json().len();
        });
        Some(pending)
    }
}

/// Stores a value, and returns the reference to it.
async fn copy_value(blobs: ClusterBlobs, fence: Fence, value: Value) -> Option<Value> {
    let _upload = UPLOADS.acquire().await;
    let copy = tasks::spawn_blocking(move || blobs.copy_value(fence, &value));
    match copy.await.ok()? {
        Ok(reference) => reference,
        Err(error) => {
            tracing::info!(%error, "cannot store a long value, so each worker is sent its text");
            None
        }
    }
}

/// Encodes the messages for one worker.
pub struct Responder {
    messages: mpsc::Receiver<Sequenced<ToWorker>>,
    encoder: StartEncoder,
    /// The sequence number of the latest message.
    sequence: u64,
    copies: ValueCopies,
    find_blobs: FindBlobs,
    /// Until when this stream may wait for the store. It is cleared only when the stream has caught
    /// up, so that the delays of several messages do not add up.
    deadline: Option<Instant>,
}

impl Responder {
    pub fn new(
        messages: mpsc::Receiver<Sequenced<ToWorker>>,
        copies: ValueCopies,
        find_blobs: FindBlobs,
    ) -> Self {
        Responder {
            messages,
            encoder: StartEncoder::default(),
            sequence: 0,
            copies,
            find_blobs,
            deadline: None,
        }
    }

    /// The stream ends when the sender of the messages is dropped.
    pub fn into_stream(self) -> impl Stream<Item = v1::LeaseResponse> + Send {
        stream::unfold(self, |mut responder| async move {
            let response = responder.next_response().await?;
            Some((response, responder))
        })
    }

    async fn next_response(&mut self) -> Option<v1::LeaseResponse> {
        if self.encoder.has_more() {
            // Let the connection take the previous part. Otherwise gRPC would collect several parts
            // in a buffer, which would keep its size for as long as the stream lasts.
            yield_now().await;
            let part = self.encoder.next_message();
            return Some(v1::LeaseResponse {
                sequence: self.sequence,
                message: Some(v1::lease_response::Message::Start(part)),
            });
        }

        if self.messages.is_empty() {
            self.deadline = None;
        }
        let message = self.messages.recv().await?;
        self.sequence = message.sequence;
        if let ToWorker::Start(trials) = &message.message {
            self.replace_long_values(trials).await;
        }
        Some(lease_response(message, &mut self.encoder))
    }

    /// Has the encoder send references for those long values that are stored in time.
    async fn replace_long_values(&mut self, trials: &[StartTrial]) {
        let mut replacements = Vec::new();
        for long in self.encoder.long_values(trials) {
            if let Some(reference) = self.reference_to(&long).await {
                replacements.push(long.replaced_by(reference));
            }
        }
        self.encoder.replace(replacements);
    }

    async fn reference_to(&mut self, long: &LongValue<'_>) -> Option<Value> {
        let blobs = (self.find_blobs)(&long.trial.name.namespace)?;
        let mut pending = self.copies.request(long, blobs)?;
        let deadline = *self.deadline.get_or_insert(Instant::now() + DELAY_MAX);
        match timeout_at(deadline, pending.wait_for(Option::is_some)).await {
            Ok(Ok(reference)) => (*reference).clone(),
            _ => None,
        }
    }
}
