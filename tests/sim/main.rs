//! The simulator: the real cores of coordinator and worker, driven by a seed.

mod cluster;
mod disk;
mod executor;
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
