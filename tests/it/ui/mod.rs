//! The web UI.

pub mod access;
mod overview;
