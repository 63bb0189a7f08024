//! Deployed pipelines: versions, runs by name, triggers and backfills.

mod builds;
mod child_partitions;
mod keys;
mod missing_results;
mod ranges;
mod rebuilds;
mod recall;
mod references;
mod releases;
mod rollbacks;
mod versions;
