//! The simulator: the real cores of coordinator and worker, driven by a seed.

mod added_work;
mod broken_workers;
mod cluster;
mod disk;
mod evictions;
mod executor;
mod gangs;
mod hostile_namespace;
mod leader_checker;
mod lease_checker;
mod linearizability;
mod partitions;
mod pipelines;
mod random;
mod regression_seeds;
mod scenario;
mod seeds;
mod stages;
mod streams;
mod trace;
mod worker;
