//! Integration tests that run the whole program, and the repository's own checks.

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
mod tidy;
mod ui;
mod worker;
