//! The Python and Rust SDKs.

mod edits;
mod programs;
