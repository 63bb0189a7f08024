//! The cache settings of a task.

use crate::time::Span;

/// `cache: true` is the default value.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CachePolicy {
    /// Sorted. Environment variables that are left out of the key; `*` matches any text.
    pub ignored_variables: Vec<String>,
    /// `network: ignore`: the result is stored even if the step has used the network.
    pub ignores_network: bool,
    /// How long a result can be reused. With a limit, network use does not prevent caching either.
    pub ttl: Option<Span>,
}

impl CachePolicy {
    pub fn allows_network(&self) -> bool {
        self.ignores_network || self.ttl.is_some()
    }
}
