//! The web UI.

pub mod access;
pub mod web_service;
