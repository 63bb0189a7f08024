//! Running something again, and comparing runs.

pub mod changed_pipelines;
pub mod diff;
pub mod diff_causes;
pub mod reproduce;
pub mod selection;
pub mod traces;
