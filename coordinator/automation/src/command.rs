//! The commands of automation in the log.

use std::sync::Arc;

use bincode::{Decode, Encode};
use dagmar_results::RegistryChange;
use dagmar_run_log::delivery::DeliveryChange;
use dagmar_types::ids::{Digest, RequestId};
use dagmar_types::namespace::Namespace;

use crate::deployment::{BackfillChange, PipelineChange, ReleaseChange};

/// Variants are stored by their position, so new ones go at the end.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum AutomationCommand {
    /// Changes the deployed pipeline of this name.
    Pipeline {
        namespace: Namespace,
        name: Arc<str>,
        change: Box<PipelineChange>,
    },
    /// Changes the versions of several deployed pipelines: all of them, or none.
    Release {
        namespace: Namespace,
        change: Box<ReleaseChange>,
    },
    Backfill {
        namespace: Namespace,
        change: BackfillChange,
    },
    /// Changes the aliases of a namespace, or which of its runs are invalidated or stale.
    Results {
        namespace: Namespace,
        change: Box<RegistryChange>,
    },
    /// Changes what ended runs owe to their stores, catalogs and trackers.
    Delivery {
        namespace: Namespace,
        change: Box<DeliveryChange>,
    },
    /// An alert has been delivered to one recipient or given up, and leaves the outbox.
    AlertDone { number: u64 },
}

impl AutomationCommand {
    /// The namespace in which the names of this command are looked up.
    pub fn namespace(&self) -> Option<&Namespace> {
        match self {
            Self::Pipeline { namespace, .. }
            | Self::Release { namespace, .. }
            | Self::Backfill { namespace, .. }
            | Self::Results { namespace, .. }
            | Self::Delivery { namespace, .. } => Some(namespace),
            Self::AlertDone { .. } => None,
        }
    }

    /// The id of a command that must not be applied twice, and a digest that tells a repetition from
    /// another request with the same id.
    pub fn request(&self) -> Option<(RequestId, Digest)> {
        match self {
            Self::Pipeline { name, change, .. } => match &**change {
                PipelineChange::Activate(activation) => {
                    Some((activation.request, Digest::of(name.as_bytes())))
                }
                _ => None,
            },
            Self::Release { change, .. } => {
                Some((change.request, Digest::of_encoded(&change.action)))
            }
            Self::Backfill {
                change: BackfillChange::Create { request, plan },
                ..
            } => {
                // A repeated request can have another plan, so only the pipeline is compared.
                let pipeline = plan.request.pipeline.as_deref().unwrap_or_default();
                Some((*request, Digest::of(pipeline.as_bytes())))
            }
            _ => None,
        }
    }
}
