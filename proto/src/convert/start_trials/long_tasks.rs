//! The encoded forms of the long tasks that this process is sending.
//!
//! A task can be long because of its script or its literal arguments. When a map starts, all
//! streams send its task at the same time, so they share one encoded copy.

use std::sync::{Arc, Mutex, PoisonError, Weak};

use dagmar_types::graph::Task;

static BEING_SENT: Mutex<Vec<EncodedTask>> = Mutex::new(Vec::new());

struct EncodedTask {
    task: Weak<Task>,
    /// These are freed when the last stream has sent them.
    bytes: Weak<Vec<u8>>,
}

/// Returns the encoded form of `task` if another stream is still sending it.
pub(super) fn find(task: &Arc<Task>) -> Option<Arc<Vec<u8>>> {
    let mut tasks = BEING_SENT.lock().unwrap_or_else(PoisonError::into_inner);
    tasks.retain(|encoded| encoded.bytes.strong_count() > 0);
    let found = tasks
        .iter()
        .find(|encoded| encoded.task.as_ptr() == Arc::as_ptr(task))?;
    found.bytes.upgrade()
}

/// Offers the encoded form of `task` to other streams, for as long as any of them holds it.
pub(super) fn share(task: &Arc<Task>, bytes: Vec<u8>) -> Arc<Vec<u8>> {
    let bytes = Arc::new(bytes);
    let mut tasks = BEING_SENT.lock().unwrap_or_else(PoisonError::into_inner);
    tasks.push(EncodedTask {
        task: Arc::downgrade(task),
        bytes: Arc::downgrade(&bytes),
    });
    bytes
}
