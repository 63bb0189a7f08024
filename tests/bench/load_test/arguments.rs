//! The flags of the load test, which describe the workers, the runs and the viewers.

use std::net::IpAddr;

use clap::{Args, value_parser};
use dagmar_environment::host::resources::parse_duration;
use dagmar_types::time::Span;

#[derive(Clone, Debug, Args)]
pub struct LoadSettings {
    /// How long to measure, once all workers have joined and all runs are open
    #[arg(long, value_name = "TIME", default_value = "1m", value_parser = parse_duration)]
    pub duration: Span,
    /// Number of simulated workers
    #[arg(long, value_name = "N", default_value_t = 100)]
    pub workers: u32,
    /// CPUs of each worker. A step needs one
    #[arg(long, value_name = "N", default_value_t = 15)]
    #[arg(value_parser = value_parser!(u32).range(1..=1_000))]
    pub cpus: u32,
    /// Workers to drain, remove and replace in each minute
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=60_000))]
    pub churn: Option<u32>,
    /// Workers that join and are removed before the test, as in an old cluster
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub removed_workers: u32,
    /// Local address from which workers connect (repeatable)
    #[arg(long, value_name = "IP")]
    pub source_address: Vec<IpAddr>,
    /// Simulate no workers: the cluster's own workers run the steps, which only sleep
    #[arg(long, conflicts_with_all = [
        "workers", "cpus", "churn", "removed_workers", "source_address", "spread", "urgent",
        "exclusive",
    ])]
    pub real_workers: bool,
    /// Number of runs to keep open. A run that ends is replaced
    #[arg(long, value_name = "N", default_value_t = 100)]
    pub runs: u32,
    /// Parallel chains of steps in each run. A chain has up to seven steps
    #[arg(long, value_name = "N", default_value_t = 22)]
    #[arg(value_parser = value_parser!(u32).range(1..=5_000))]
    pub width: u32,
    /// Mean duration of a step
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = parse_duration)]
    pub step_time: Span,
    /// How much shorter or longer than the mean a step can be
    #[arg(long, value_name = "PERCENT", default_value_t = 50)]
    #[arg(value_parser = value_parser!(u32).range(..=100))]
    pub spread: u32,
    /// Number of different resource requests among the runs
    #[arg(long, value_name = "N", default_value_t = 1)]
    #[arg(value_parser = value_parser!(u32).range(1..=5_000))]
    pub shapes: u32,
    /// Number of different priorities among the runs
    #[arg(long, value_name = "N", default_value_t = 1)]
    #[arg(value_parser = value_parser!(u8).range(1..100))]
    pub priorities: u8,
    /// Number of namespaces to create and divide the runs among
    #[arg(long, value_name = "N", default_value_t = 1)]
    #[arg(value_parser = value_parser!(u32).range(1..=100))]
    pub namespaces: u32,
    /// Steps of a high priority, each with another resource request that no worker can meet
    #[arg(long, value_name = "N", default_value_t = 0)]
    #[arg(value_parser = value_parser!(u32).range(..=5_000))]
    pub oversized: u32,
    /// Steps of a high priority that need a whole worker, submitted when the measurement starts
    #[arg(long, value_name = "N", default_value_t = 0)]
    #[arg(value_parser = value_parser!(u32).range(..=10_000))]
    pub urgent: u32,
    /// Workers that run an `exclusive` step throughout the test
    #[arg(long, value_name = "N", default_value_t = 0)]
    #[arg(value_parser = value_parser!(u32).range(..=10_000))]
    pub exclusive: u32,
    /// Number of users who keep a page of the web UI open
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub viewers: u32,
}
