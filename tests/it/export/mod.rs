//! Converting pipelines for other engines.

pub mod argo;
