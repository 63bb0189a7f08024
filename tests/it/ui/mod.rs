//! The web UI.

pub mod access;
pub mod approvals;
