//! The code blocks of the documentation.

pub mod files;
pub mod transcripts;
