//! Partitions: the slices of a pipeline's data that its runs are for.
//!
//! A partition is one period, such as a day, and optionally one key, such as a customer. Periods
//! are numbered, so the state machine orders and counts them without a calendar, and daylight
//! saving can neither skip nor double one. [`Calendar`] converts numbers to times, and [`Mapping`]
//! says which partitions of another pipeline a partition depends on.

mod calendar;
mod dependency;
mod id;
mod mapping;
mod partitioning;
mod period;

pub use calendar::Calendar;
pub use dependency::Dependency;
pub use id::{PARTITION_KEY_RULE, PartitionId, PartitionKey, PartitionNo, PartitionRange};
pub use mapping::Mapping;
pub use partitioning::{KeyDimension, Partitioning};
pub use period::Period;
