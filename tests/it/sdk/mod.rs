//! The Python and Rust SDKs.

pub mod cluster;
pub mod docs;
pub mod functions;
pub mod habits;
pub mod layouts;
pub mod links;
pub mod magnus_api;
pub mod notebooks;
pub mod objects;
pub mod programs;
pub mod rust;
pub mod warm;
pub mod warm_places;
