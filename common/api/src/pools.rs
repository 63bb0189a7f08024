//! The API behind `dagmar pool`.
//!
//! A pool protects a shared resource, such as a database. It limits how many steps run at once, and
//! can also limit the rate at which they start.

use dagmar_proto::v1;
use dagmar_types::error::Error;
use dagmar_types::pool::RateSetting;

/// The pools of a directory or a cluster.
pub trait PoolService: Send + Sync {
    /// Defines a pool, or changes its size. Steps that are already running continue. Without a
    /// `rate`, the pool keeps the one that it has.
    fn set_pool(&self, name: &str, size: u32, rate: Option<RateSetting>) -> Result<(), Error>;

    /// The pools that are defined or in use, by name.
    fn pools(&self) -> Result<Vec<v1::Pool>, Error>;

    fn remove_pool(&self, name: &str) -> Result<(), Error>;
}
