//! The Python and Rust SDKs.

mod project_modules;
mod python;
mod resident;
mod rust;
