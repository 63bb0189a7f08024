//! Running something again, and comparing runs.

pub mod adopt;
pub mod selection;
pub mod traces;
