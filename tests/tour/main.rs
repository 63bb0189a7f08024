//! A tour of the whole program, with real processes: the main path through each feature.
//!
//! Everybody waits for it in `cargo test --workspace`, so it has at most 150 tests. Further cases
//! belong in `tests/it`.

#![allow(clippy::unwrap_used)]

#[path = "../it/environment.rs"]
mod environment;
#[path = "../it/support/mod.rs"]
#[expect(dead_code, reason = "tests/it uses the rest of the harness")]
mod support;

mod approvals;
mod argo;
mod artifacts;
mod backfills;
mod cache;
mod cache_inputs;
mod cache_python_edits;
mod cluster;
mod data_team;
mod deployed_versions;
mod dialects;
mod failover;
mod grpc_client;
mod local_runs;
mod python;
mod quickstarts;
mod reproduce;
mod resident_processes;
mod retry;
mod retry_changes;
mod returned_data;
mod rust_sdk;
mod secrets;
mod step_functions;
mod step_types;
mod triggers;
mod worker_restarts;
