//! The Python and Rust SDKs.

mod programs;
mod project_modules;
mod python;
mod resident;
mod rust;
