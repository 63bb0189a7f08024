//! A cluster of real processes on loopback: one coordinator and one worker.

use std::fs;
use std::path::PathBuf;

use dagmar_api::client::Client;
use dagmar_api::client::connection::is_serving;
use rustix::process::Signal;

use super::project::{CommandOutput, RunningCommand, TestProject, wait_until};
use crate::support::assertions::stdout_of;

/// The second step reports to the directory `dir`, and waits for a file there.
pub const WAITING_PIPELINE: &str = "
steps:
  one: {command: echo said by one}
  two: {needs: [one], command: 'echo two >> $dir/ran; until [ -e $dir/go ]; do sleep 0.01; done'}
";

/// The processes share one project: `c` is the coordinator's directory, `w` the worker's.
pub struct Cluster {
    pub project: TestProject,
    pub coordinator: Option<RunningCommand>,
    pub worker: Option<RunningCommand>,
    pub address: String,
    pub settings: ClusterSettings,
}

/// How the daemons are started.
#[derive(Clone, Debug, Default)]
pub struct ClusterSettings {
    /// The coordinator's `--store`.
    pub store: Option<String>,
    /// The coordinator's `--keep-runs`.
    pub keep_runs: Option<String>,
    /// The coordinator's `--config`.
    pub config: Option<String>,
    /// Environment variables of both daemons.
    pub variables: Vec<(String, String)>,
}

impl Cluster {
    pub fn with(pipeline: &str) -> Cluster {
        Cluster::in_project(TestProject::with(pipeline))
    }

    pub fn in_project(project: TestProject) -> Cluster {
        Cluster::with_settings(project, ClusterSettings::default())
    }

    pub fn with_settings(project: TestProject, settings: ClusterSettings) -> Cluster {
        let address = "127.0.0.1:0".to_owned();
        let mut cluster = Cluster {
            project,
            address,
            coordinator: None,
            worker: None,
            settings,
        };
        cluster.start_coordinator();
        cluster.start_worker();
        cluster
    }

    /// Starts the coordinator; a restart uses the same port.
    pub fn start_coordinator(&mut self) {
        let arguments = ["coordinator", "--data", "c", "--listen", &self.address];
        let mut command = self.project.command(&arguments);
        let store = self.settings.store.iter();
        command.args(store.flat_map(|store| ["--store", store.as_str()]));
        let keep_runs = self.settings.keep_runs.iter();
        command.args(keep_runs.flat_map(|time| ["--keep-runs", time.as_str()]));
        let config = self.settings.config.iter();
        command.args(config.flat_map(|file| ["--config", file.as_str()]));
        command.envs(self.settings.variables.clone());
        self.coordinator = Some(RunningCommand::start(command));
        self.address = wait_for_coordinator(&self.project);
    }

    pub fn start_worker(&mut self) {
        self.worker = Some(self.spawn_worker(&["--data", "w"]));
        wait_until("the worker has a directory", || {
            self.project.path("w/lock").exists().then_some(())
        });
    }

    /// Starts another worker.
    pub fn spawn_worker(&self, arguments: &[&str]) -> RunningCommand {
        // Steps write to the project directory.
        let user = rustix::process::geteuid().as_raw().to_string();
        let user: &[&str] = if arguments.contains(&"--task-user") {
            &[]
        } else {
            &["--task-user", &user]
        };
        let join = ["worker", "--join", &self.address];
        let mut command = self.project.command(&[&join, user, arguments].concat());
        command.envs(self.settings.variables.clone());
        RunningCommand::start(command)
    }

    pub fn kill(process: &mut Option<RunningCommand>) {
        let process = process.take().expect("it runs");
        process.signal(Signal::KILL);
        process.wait();
    }

    pub fn client(&self) -> Client {
        dagmar_api::client::connection::install_crypto_provider();
        let found = dagmar_api::client::contexts::find(&self.address, None);
        let (addresses, credentials) = found.expect("the cluster is local");
        Client::connect(&addresses, &credentials).expect("the coordinator runs")
    }

    pub fn dagmar(&self, arguments: &[&str]) -> CommandOutput {
        self.project
            .dagmar(&[arguments, &["--on", &self.address]].concat())
    }
}

/// Waits until the coordinator with the data directory `c` serves, and returns its address.
pub fn wait_for_coordinator(project: &TestProject) -> String {
    wait_until("the coordinator serves", || {
        let address = project.read("c/address").trim().to_owned();
        is_serving(&address).then_some(address)
    })
}

/// A run without events until it is approved or cancelled.
pub const IDLE_PIPELINE: &str = "steps: {ask: {type: approval}}";

/// A cluster whose coordinator has this configuration file.
pub fn cluster_with_config(
    project: TestProject,
    config: &str,
    variables: &[(&str, &str)],
) -> Cluster {
    project.write("coordinator.toml", config);
    let variables = variables
        .iter()
        .map(|(name, value)| (name.to_string(), value.to_string()));
    let config = Some("coordinator.toml".to_owned());
    let variables = variables.collect();
    Cluster::with_settings(
        project,
        ClusterSettings {
            config,
            variables,
            ..ClusterSettings::default()
        },
    )
}

pub const CA_FILES: [&str; 2] = ["authority.pem", "authority.key"];

pub fn copy_authority(project: &TestProject, from: &str, to: &str) {
    fs::create_dir_all(project.path(to)).expect("the directory can be written");
    for name in CA_FILES {
        fs::copy(project.path(from).join(name), project.path(to).join(name)).expect("it exists");
    }
}

/// Joins the cluster over TLS, and returns the certificate's file.
pub fn join(cluster: &Cluster, role: &str) -> PathBuf {
    let result = cluster.dagmar(&["token", "create", role, "--name", role, "--quiet"]);
    cluster.project.write("join", &result.out);
    let add = [
        "context",
        "add",
        role,
        &cluster.address,
        "--token-file",
        "join",
    ];
    let home = cluster.project.path("home");
    let joined = cluster
        .project
        .command(&add)
        .env("XDG_CONFIG_HOME", &home)
        .output();
    stdout_of(&joined.expect("the program starts"));
    home.join(format!("dagmar/contexts/{role}.pem"))
}
