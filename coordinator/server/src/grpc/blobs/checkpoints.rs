//! The calls with which workers commit and find checkpoints.
//!
//! A checkpoint is a tree of files from which the next attempt of a step can continue. A marker
//! file names the current tree of each step. Versions are ordered by the fencing token of their
//! lease, so a late write of an old attempt cannot replace a newer checkpoint.

use std::sync::Arc;

use dagmar_access::auth::caller::Caller;
use dagmar_proto::{convert, v1};
use dagmar_state_machine::command::Command;
use dagmar_storage::checkpoint::{CheckpointOwner, CheckpointVersion, run_hash};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{Fence, RunId};

use super::BlobGrpc;
use crate::grpc::handlers::blocking;

impl BlobGrpc {
    pub(super) async fn commit_checkpoint(
        &self,
        caller: Caller,
        request: v1::PutCheckpointRequest,
    ) -> Result<(), Error> {
        let fence = Fence(request.fence);
        let step = self.leased_step(caller, fence).await?;
        let owner = CheckpointOwner::new(&step.run, &step.path);
        if owner != parse_owner(&request.run_id, &request.key)? {
            let message = format!("lease {fence} belongs to another step");
            return Err(Error::new(Code::Usage, message));
        }
        // An empty digest clears the step's checkpoint.
        let root = if request.digest.is_empty() {
            None
        } else {
            Some(convert::digest(&request.digest)?)
        };

        // The next attempt looks for a marker only if the replicated state says that the step has a
        // checkpoint. So record that first, in case this coordinator dies between the two writes.
        if root.is_some()
            && !step.has_checkpoint
            && let Some(driver) = &self.driver
        {
            let command = Command::Checkpointed { fence };
            let driver = Arc::new(driver.cluster().clone());
            blocking(&driver, move |driver| driver.propose_durably(&command)).await?;
        }

        let version = CheckpointVersion {
            fence,
            sequence: request.sequence,
        };
        let blobs = Arc::new(self.blobs.clone());
        blocking(&blobs, move |blobs| {
            blobs.replace_checkpoint(owner, version, root)
        })
        .await
    }

    pub(super) async fn find_checkpoint(
        &self,
        request: v1::GetCheckpointRequest,
    ) -> Result<v1::GetCheckpointResponse, Error> {
        let owner = parse_owner(&request.run_id, &request.key)?;
        let blobs = Arc::new(self.blobs.clone());
        let root = blocking(&blobs, move |blobs| owner.current(blobs)).await?;
        let digest = root.map_or_else(Vec::new, |root| root.0.to_vec());
        Ok(v1::GetCheckpointResponse { digest })
    }
}

fn parse_owner(run: &str, key: &[u8]) -> Result<CheckpointOwner, Error> {
    Ok(CheckpointOwner {
        run: run_hash(&RunId::new(run)),
        step: convert::digest(key)?,
    })
}
