//! Why a step runs instead of reusing a result. `dagmar why --cache` shows these reasons.

use std::fmt;

use dagmar_cache::Conflict;
use dagmar_environment::host::error_text::error_text;
use dagmar_storage::trace::{Doubt, TracedPath};
use dagmar_types::error::Error;
use dagmar_types::inputs::InputChange;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MissReason {
    Changed(InputChange),
    /// The result does not fit the paths that its step has changed.
    Conflict(Conflict),
    /// An older result, from the step with this reference, has the same inputs but does not fit.
    OlderResult(String, Conflict),
    /// A hit would replace this file, which also has other names.
    HardLinked(TracedPath),
    /// A later execution has left this file, in place of one that the result has under another name.
    Superseded(TracedPath),
    Doubt(Doubt),
    /// The step connected to this address.
    Network(String),
    Mounts,
    /// Nothing has changed, but the last result never entered the cache. The cause may be unknown.
    NotCached(Option<Box<MissReason>>),
    /// Nothing has changed, but the result belongs to an equal call, or to another item.
    OtherCall,
    Expired,
    Forced,
    /// The text of an error during the lookup.
    Failed(String),
}

impl MissReason {
    pub fn failed(context: &str, error: &Error) -> MissReason {
        MissReason::Failed(error_text(context, error))
    }
}

impl fmt::Display for MissReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Changed(change) => change.fmt(f),
            Self::Conflict(conflict) => conflict.fmt(f),
            Self::OlderResult(step, conflict) => {
                write!(f, "{step} had the same inputs, but {conflict}")
            }
            Self::HardLinked(path) => write!(f, "restoring {path} would break its hard links"),
            Self::Superseded(path) => write!(f, "a later execution has left {path}"),
            Self::Doubt(doubt) => doubt.fmt(f),
            Self::Network(address) => write!(
                f,
                "the step used the network ({address}); to cache it anyway, give `cache` a `ttl`, \
                 or set its `network` to `ignore`"
            ),
            Self::Mounts => f.write_str("the step has `mounts`"),
            Self::NotCached(Some(cause)) => write!(f, "the last result was not cached: {cause}"),
            Self::NotCached(None) => f.write_str("the last result was not cached"),
            Self::OtherCall => {
                f.write_str("the last result belongs to another call, and repeats share none")
            }
            Self::Expired => f.write_str("the result is older than the step's `ttl`"),
            Self::Forced => f.write_str("the step was forced to run"),
            Self::Failed(text) => f.write_str(text),
        }
    }
}
