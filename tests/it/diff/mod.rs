//! Comparing runs.

mod causes;
mod metrics;
