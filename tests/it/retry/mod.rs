//! Running something again, and comparing runs.

pub mod mark_succeeded;
pub mod selection;
pub mod traces;
