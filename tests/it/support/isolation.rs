//! A cluster whose worker has a PATH and a home directory that the test controls.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use crate::support::cluster::{Cluster, ClusterSettings};
use crate::support::project::{CommandOutput, TestProject, wait_until};

/// A cluster whose only worker has these flags and variables. The directory `host` is not part of
/// the project, anybody can write to it, and it comes first in the worker's PATH.
pub fn cluster(flags: &[&str], variables: &[(&str, &str)]) -> Cluster {
    let project = TestProject::new();
    fs::create_dir(project.path("host")).expect("the directory is writable");
    project.write("host/.gitignore", "*\n");
    set_mode(&project.path(""), 0o755);
    set_mode(&project.path("host"), 0o777);
    let host = project.path("host").display().to_string();
    let path = format!("{host}:{}", std::env::var("PATH").expect("PATH is set"));
    let own = [("PATH", &*path), ("HOME", &*host)];
    let variables = own.iter().chain(variables);
    let variables = variables
        .map(|(name, value)| (name.to_string(), value.to_string()))
        .collect();
    let settings = ClusterSettings {
        variables,
        ..ClusterSettings::default()
    };
    let address = "127.0.0.1:0".to_owned();
    let mut cluster = Cluster {
        project,
        address,
        coordinator: None,
        worker: None,
        settings,
    };
    cluster.start_coordinator();
    start_worker(&mut cluster, flags);
    cluster
}

pub fn start_worker(cluster: &mut Cluster, flags: &[&str]) {
    cluster.worker = Some(cluster.spawn_worker(&[&["--data", "w", "--cpus", "4"], flags].concat()));
    wait_until("the worker has a directory", || {
        cluster.project.path("w/lock").exists().then_some(())
    });
}

pub fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).expect("the file is writable");
}

/// Replaces `HOST` by the path of that directory.
pub fn expand(cluster: &Cluster, text: &str) -> String {
    text.replace("HOST", &cluster.project.path("host").display().to_string())
}

pub fn install(cluster: &Cluster, program: &str, script: &str) {
    let name = format!("host/{program}");
    cluster
        .project
        .write(&name, &format!("#!/bin/sh\n{}\n", expand(cluster, script)));
    set_mode(&cluster.project.path(&name), 0o755);
}

pub fn run(cluster: &Cluster, pipeline: &str, flags: &[&str]) -> CommandOutput {
    cluster
        .project
        .write("pipeline.yaml", &expand(cluster, pipeline));
    cluster.dagmar(&[&["run"], flags].concat())
}

#[track_caller]
pub fn assert_succeeds(cluster: &Cluster, pipeline: &str) {
    let output = run(cluster, pipeline, &[]);
    assert_eq!(output.code, Some(0), "{pipeline}: {output:?}");
}
