//! The harness, and the fixtures that the suites with real processes share.

pub mod argo_controller;
pub mod artifacts;
pub mod assertions;
pub mod cache;
pub mod cluster;
pub mod deployer;
pub mod dev_cluster;
pub mod docs;
pub mod export;
pub mod isolation;
pub mod monitoring;
pub mod project;
pub mod python;
pub mod repository;
pub mod reproduce;
pub mod secrets;
pub mod service;
pub mod sql;
pub mod ui;
pub mod workers;
