//! The Python and Rust SDKs.

mod python;
mod rust;
