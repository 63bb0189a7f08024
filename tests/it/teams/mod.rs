//! Several teams on one cluster.

mod quotas;
