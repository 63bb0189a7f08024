//! Tests of the whole program, by feature, beyond the main paths that `tests/tour` takes.
//!
//! `cargo test --workspace` leaves them out. `.ci/run` runs `cargo test --workspace --test it`.

#![allow(clippy::unwrap_used)]

mod archive;
mod cache;
mod catalog;
mod cli;
mod cluster;
mod deployments;
mod diff;
mod docs;
mod environment;
mod export;
mod harness;
mod integrations;
mod pipelines;
mod recovery;
mod reproduce;
mod retry;
mod sdk;
mod security;
mod service;
mod support;
mod teams;
mod ui;
mod worker;
