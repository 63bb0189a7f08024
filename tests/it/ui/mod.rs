//! The web UI.

pub mod access;
