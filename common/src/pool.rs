//! Pools: limits on the number of steps that run at once, across all runs.
//!
//! A pool is a named semaphore: after `dagmar pool set db 4`, at most four steps with `pool: db`
//! hold a *slot* at a time. These are the shared types and messages; the scheduler does the
//! counting.

use std::fmt;

use crate::error::{Code, Error, sanitize, shell_quote};
use crate::graph::{POOL_NAME_RULE, Task, is_pool_name};

/// The pool in which a task takes a slot. A mutex is a pool of one that needs no definition, and
/// is unrelated to a pool of the same name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PoolId {
    pub name: String,
    pub is_mutex: bool,
}

/// The size of a pool, and the steps that are in it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PoolOccupancy {
    /// None if the pool is not defined.
    pub size: Option<u32>,
    /// Slots in use, including those of lost exclusive steps that may still be running.
    pub used: u32,
    /// At most [`HOLDERS_LISTED_MAX`] of the steps that hold a slot, as `RUN/STEP`.
    pub holders: Vec<String>,
}

pub const HOLDERS_LISTED_MAX: usize = 100;

impl PoolId {
    pub fn pool(name: &str) -> Self {
        PoolId {
            name: name.to_owned(),
            is_mutex: false,
        }
    }

    pub fn mutex(name: &str) -> Self {
        PoolId {
            name: name.to_owned(),
            is_mutex: true,
        }
    }

    pub fn of(task: &Task) -> Option<Self> {
        task.mutex
            .as_deref()
            .map(PoolId::mutex)
            .or_else(|| task.pool.as_deref().map(PoolId::pool))
    }

    /// The key with which a step names this pool in a pipeline file.
    pub fn key(&self) -> &'static str {
        if self.is_mutex { "mutex" } else { "pool" }
    }
}

impl fmt::Display for PoolId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} `{}`", self.key(), self.name)
    }
}

/// The command that defines or resizes a pool.
pub fn set_command(name: &str) -> String {
    format!("dagmar pool set {} SIZE", shell_quote(name))
}

pub fn check_name(name: &str) -> Result<(), Error> {
    if is_pool_name(name) {
        return Ok(());
    }
    Err(Error::new(
        Code::Usage,
        format!("invalid pool name `{}`", sanitize(name)),
    )
    .with_help(POOL_NAME_RULE))
}

pub fn not_found(name: &str) -> Error {
    Error::new(Code::NotFound, format!("pool {} not found", sanitize(name)))
        .with_help("dagmar pool ls    lists all pools")
}
