//! Why a step runs instead of reusing a result. `dagmar why --cache` shows these reasons.

use dagmar_cache::Conflict;
use dagmar_environment::host::error_text::error_text;
use dagmar_storage::trace::{Doubt, TracedPath};
use dagmar_types::error::Error;
use dagmar_types::inputs::InputChange;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MissReason {
    #[error("{0}")]
    Changed(InputChange),
    /// The result does not fit the paths that its step has changed.
    #[error("{0}")]
    Conflict(Conflict),
    /// An older result, from the step with this reference, has the same inputs but does not fit.
    #[error("{0} had the same inputs, but {1}")]
    OlderResult(String, Conflict),
    /// A hit would replace this file, which also has other names.
    #[error("restoring {0} would break its hard links")]
    HardLinked(TracedPath),
    /// A later execution has left this file, in place of one that the result has under another name.
    #[error("a later execution has left {0}")]
    Superseded(TracedPath),
    #[error("{0}")]
    Doubt(Doubt),
    /// The step connected to this address.
    #[error(
        "the step used the network ({0}); to cache it anyway, give `cache` a `ttl`, or set its \
         `network` to `ignore`"
    )]
    Network(String),
    #[error("the step has `mounts`")]
    Mounts,
    /// Nothing has changed, but the last result never entered the cache.
    #[error("the last result was not cached")]
    NotCached,
    #[error("the last result was not cached: {0}")]
    NotCacheable(Box<MissReason>),
    /// Nothing has changed, but the result belongs to an equal call, or to another item.
    #[error("the last result belongs to another call, and repeats share none")]
    OtherCall,
    #[error("the result is older than the step's `ttl`")]
    Expired,
    #[error("the step was forced to run")]
    Forced,
    /// The text of an error during the lookup.
    #[error("{0}")]
    Failed(String),
}

impl MissReason {
    pub fn failed(context: &str, error: &Error) -> MissReason {
        MissReason::Failed(error_text(context, error))
    }
}
