//! The API for the workers that runs share.

use dagmar_common::error::Error;
use dagmar_proto::v1;

/// The workers that have joined, and the steps that wait for one.
pub trait WorkerRegistry: Send + Sync {
    fn workers(&self) -> Result<Vec<v1::WorkerSummary>, Error>;

    /// The queued steps, grouped by their requirements.
    fn queue(&self) -> Result<Vec<v1::QueuedSteps>, Error>;
}
