//! Runs a test against a directory and against a cluster.

use std::sync::Arc;

use dagmar_api::client::{Client, contexts};
use dagmar_api::{Notices, RunService};
use dagmar_run_log::{RunStatus, RunSummary};
use dagmar_standalone::{Project, StandaloneBackend};
use dagmar_types::ids::RunId;

use crate::support::cluster::Cluster;
use crate::support::project::{CommandOutput, TestProject, wait_until};

/// A project, and the service that has its runs.
pub struct Target<'a> {
    pub project: &'a TestProject,
    pub service: Arc<dyn RunService>,
    pub address: Option<&'a str>,
}

/// Runs a test twice, each time in a new project with this `pipeline.yaml`.
pub fn on_each_backend(pipeline: &str, test: impl Fn(&Target<'_>)) {
    println!("in a directory:");
    dagmar_runs::evaluator::use_program(env!("CARGO_BIN_EXE_test-dagmar").as_ref());
    let project = TestProject::with(pipeline);
    let directory = Project::at(project.path("")).expect("it exists");
    let service = StandaloneBackend::new(directory, Notices::default()).service();
    test(&Target {
        project: &project,
        service,
        address: None,
    });

    println!("on a cluster:");
    let cluster = Cluster::with(pipeline);
    dagmar_api::client::connection::install_crypto_provider();
    let service = connect(&cluster.address);
    test(&Target {
        project: &cluster.project,
        service,
        address: Some(&cluster.address),
    });
}

fn connect(address: &str) -> Arc<dyn RunService> {
    let (addresses, credentials) = contexts::find(address, None).expect("the cluster is local");
    Arc::new(Client::connect(&addresses, &credentials).expect("the coordinator runs"))
}

impl Target<'_> {
    pub fn is_cluster(&self) -> bool {
        self.address.is_some()
    }

    /// The same service; on a cluster, through a client of its own.
    pub fn another_client(&self) -> Arc<dyn RunService> {
        self.address.map_or_else(|| self.service.clone(), connect)
    }

    /// Runs the CLI against the same service.
    pub fn dagmar(&self, arguments: &[&str]) -> CommandOutput {
        let on = self
            .address
            .into_iter()
            .flat_map(|address| ["--on", address]);
        self.project
            .dagmar(&on.chain(arguments.iter().copied()).collect::<Vec<_>>())
    }

    /// Starts a detached run. This goes through the CLI, because a local run needs its binary.
    pub fn start(&self, run: &str, arguments: &[&str]) -> RunId {
        let started = self.dagmar(&[&["run", "--detach", "--run-id", run], arguments].concat());
        assert_eq!(
            (started.code, started.out.trim()),
            (Some(0), run),
            "{started:?}"
        );
        RunId::new(run)
    }

    pub fn wait(&self, run: &RunId) -> RunSummary {
        wait_until("the run ends", || {
            self.service
                .summary(run)
                .ok()
                .filter(|summary| summary.status != RunStatus::Running)
        })
    }
}
