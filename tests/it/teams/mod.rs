//! Several teams on one cluster.

mod namespaces;
mod quotas;
