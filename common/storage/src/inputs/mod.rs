//! Guesses which files a step reads from the text of its command, and detects changes to them.

pub mod comparison;
pub mod fingerprints;
mod paths;
pub mod references;
pub mod upstream;
