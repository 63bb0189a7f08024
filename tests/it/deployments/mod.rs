//! Deployed pipelines: versions, runs by name, triggers and backfills.

mod builds;
mod child_partitions;
mod invalidation;
mod keys;
mod missing_results;
mod old_runs;
mod ranges;
mod rebuilds;
mod references;
mod releases;
mod rollbacks;
mod versions;
