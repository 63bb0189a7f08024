//! The Python and Rust SDKs.

mod edits;
mod programs;
mod python;
mod resident;
mod rust;
