//! Comparing runs.

mod causes;
mod later_steps;
mod metrics;
mod printed_output;
