//! System tests: those that need root or a tool besides Rust, a C compiler and Python.
//!
//! `cargo test --workspace` leaves them out. `.ci/run` runs those that need no server except Docker
//! and S3. `.ci/extended system` installs all tools, and runs `cargo test --workspace --test system`.

#[path = "../it/support/mod.rs"]
#[expect(dead_code, reason = "tests/it uses the rest of the harness")]
mod support;
mod tools;

mod api_clients;
mod apptainer;
mod argo;
mod aws_secrets;
mod azure;
mod bucket_inputs;
mod container_access;
mod container_cache;
mod container_gpus;
mod container_hosts;
mod container_parity;
mod containers;
mod docs;
mod examples;
mod failover;
mod fork_servers;
mod fsync;
mod full_disks;
mod git;
mod hanging_trackers;
mod hostile_requests;
mod https;
mod large_submissions;
mod limits;
mod make;
mod mlflow;
mod monitoring;
mod namespace_isolation;
mod out_of_memory;
mod outages;
mod postgres;
mod s3;
mod s3_uploads;
mod slow_disks;
mod sso;
mod step_functions;
mod systemd;
mod task_user;
mod tls;
mod users;
mod virtual_environments;
