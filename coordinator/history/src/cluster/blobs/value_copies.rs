//! Stores long values as blobs, so that workers can fetch them from the store.
//!
//! The parameters of a run, and the results that a map has collected, are in the replicated state
//! however long they are. Every item of a map needs them, so the leader would have to send them to
//! every worker. Instead, the leader stores each value once, and sends a reference.
//!
//! No run references such a blob, so only a pin in the leader's memory protects it from garbage
//! collection until its run ends. A new leader lacks the pins, but deletes nothing until the leases
//! of its predecessors have ended.

use dagmar_daemon::budgets::free_space;
use dagmar_storage::transfer::{self, CHUNK_BYTES, WHOLE_BYTES_MAX};
use dagmar_storage::tree::BlobSink as _;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{Digest, Fence};
use dagmar_types::large_value;
use dagmar_types::value::Value;

use super::ClusterBlobs;

impl ClusterBlobs {
    /// Stores a value until the run of a lease ends, and returns the reference to it. Returns None
    /// if no reference can stand in for the value. Call it outside the async runtime.
    pub fn copy_value(&self, fence: Fence, value: &Value) -> Result<Option<Value>, Error> {
        let Some(blob) = large_value::copy_digest(value) else {
            return Ok(None);
        };
        let Some(pins) = self.pins() else {
            return Err(Error::new(Code::Internal, "this store cannot pin blobs"));
        };
        let text = value.raw_json().as_bytes();

        let mut needed = vec![blob];
        if text.len() as u64 > WHOLE_BYTES_MAX {
            // A shared store keeps a large blob in chunks, which are deleted separately.
            needed.extend(text.chunks(CHUNK_BYTES as usize).map(Digest::of));
        }
        self.runtime.block_on(pins.pin_for_lease(fence, &needed))?;

        if let Some(shared) = &self.shared {
            let upload = transfer::upload_bytes(&shared.store, blob, text.to_vec().into());
            self.runtime.block_on(upload)?;
        } else {
            free_space::check_room(self.local.root(), text.len() as u64)?;
            let mut writer = self.local.writer()?;
            writer.put_bytes(blob, text.to_vec())?;
            writer.commit_durably()?;
        }
        Ok(Some(large_value::reference(blob, text.len())))
    }
}
