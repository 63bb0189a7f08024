//! Autoscaling: workers that run as jobs of an external scheduler.

mod documents;
mod managers;
mod plan;

pub use managers::{Call, Jobs, Manager};
pub use plan::{JoinedWorker, Look, Pool, Scaler, Waiting, is_of_pool};

use dagmar_common::time::Span;

/// A worker that runs as a job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Job {
    /// The name of the job and of its worker: the pool, the kind of requirement, and a random part.
    pub name: String,
    pub cpus: u32,
    /// In MiB; 0 if no step asks for memory.
    pub memory_mib: u64,
    pub gpus: u64,
    /// The time after which the job may be killed; None if its steps have no time limit.
    pub time_limit: Option<Span>,
}

/// The part of a worker's command line that is the same for all workers of a pool.
#[derive(Clone, Debug, Default)]
pub struct Worker {
    pub program: String,
    /// The image for Kubernetes.
    pub image: String,
    /// The coordinator's address for workers.
    pub join: String,
    /// The token file on the worker's host. For Kubernetes, the name of a Secret.
    pub token_file: Option<String>,
    pub idle: Span,
    pub lifetime: Span,
    pub labels: Vec<(String, String)>,
    pub secrets: Vec<String>,
    pub resources: Vec<(String, u64)>,
}

impl Worker {
    /// The command line for one job, without the program and `--data`.
    pub fn arguments(&self, job: &Job) -> Vec<String> {
        let seconds = |span: Span| format!("{}s", span.0 / 1_000_000);
        let mut all = vec![
            ("--join", self.join.clone()),
            ("--name", job.name.clone()),
            ("--cpus", job.cpus.to_string()),
            // Without these two, a worker offers all resources of its host.
            ("--resource", format!("memory={}MiB", job.memory_mib)),
            ("--resource", format!("gpus={}", job.gpus)),
            ("--exit-when-idle", seconds(self.idle)),
            ("--max-lifetime", seconds(self.lifetime)),
        ];
        all.extend(job.time_limit.map(|limit| ("--ends-in", seconds(limit))));
        all.extend(self.token_file.iter().map(|file| ("--token-file", file.clone())));
        all.extend(self.labels.iter().map(|(key, value)| ("--label", format!("{key}={value}"))));
        all.extend(self.secrets.iter().map(|name| ("--secret", name.clone())));
        all.extend(self.resources.iter().map(|(name, it)| ("--resource", format!("{name}={it}"))));
        let words = all.into_iter().flat_map(|(flag, value)| [flag.to_owned(), value]);
        std::iter::once("worker".to_owned()).chain(words).collect()
    }
}
