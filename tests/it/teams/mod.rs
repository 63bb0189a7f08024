//! Several teams on one cluster.

mod audit;
mod canaries;
mod namespaces;
mod quotas;
