//! The web UI.

pub mod access;
mod approvals;
mod overview;
mod web_service;
