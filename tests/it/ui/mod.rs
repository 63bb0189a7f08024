//! The web UI.

pub mod access;
pub mod approvals;
pub mod web_service;
