//! A cluster to which a test deploys pipelines.

use serde_json::Value as Json;

use crate::support::cluster::Cluster;
use crate::support::project::{CommandOutput, TestProject, wait_until};

pub const DAILY: &str = "partition: {day: {every: day, from: 2026-01-01}}\n";

/// A cluster, and a separate checkout from which pipelines are deployed. All other commands run
/// without that checkout.
pub struct Deployer {
    pub cluster: Cluster,
    pub checkout: TestProject,
}

impl Deployer {
    pub fn new() -> Deployer {
        Deployer {
            cluster: Cluster::in_project(TestProject::new()),
            checkout: TestProject::new(),
        }
    }

    /// Writes `NAME.yaml`, and deploys it. `DIR` in the text stands for the cluster's directory.
    pub fn try_deploy(&self, name: &str, text: &str, flags: &[&str]) -> CommandOutput {
        let file = format!("{name}.yaml");
        let dir = self.cluster.project.path("");
        self.checkout
            .write(&file, &text.replace("DIR/", &dir.display().to_string()));
        self.in_checkout(&[&["deploy", &file], flags].concat())
    }

    #[track_caller]
    pub fn deploy(&self, name: &str, text: &str, flags: &[&str]) -> Json {
        parse(self.try_deploy(name, text, &[flags, &["-o", "json"]].concat()))
    }

    #[track_caller]
    pub fn release(&self, flags: &[&str]) -> Json {
        parse(self.in_checkout(&[&["deploy", ".", "-o", "json"], flags].concat()))
    }

    pub fn in_checkout(&self, arguments: &[&str]) -> CommandOutput {
        self.checkout
            .dagmar(&[arguments, &["--on", &self.cluster.address]].concat())
    }

    /// Runs a command line whose arguments have no spaces.
    pub fn dagmar(&self, line: &str) -> CommandOutput {
        self.cluster.dagmar(&line.split(' ').collect::<Vec<_>>())
    }

    #[track_caller]
    pub fn json(&self, line: &str) -> Json {
        parse(self.dagmar(&format!("{line} -o json")))
    }

    /// Returns the lines that steps have written to `DIR/log` since the last call.
    pub fn take_log(&self) -> Vec<String> {
        let log = self.cluster.project.read("log");
        self.cluster.project.write("log", "");
        log.lines().map(str::to_owned).collect()
    }

    #[track_caller]
    pub fn approve(&self, run: &str) {
        let approve = || {
            self.dagmar(&format!("approve {run}"))
                .code
                .filter(|code| *code == 0)
        };
        wait_until("the run awaits approval", approve);
    }

    /// Waits until the pipeline's details meet a condition, and returns them.
    #[track_caller]
    pub fn wait_for(&self, show: &str, condition: impl Fn(&Json) -> bool) -> Json {
        wait_until(show, || {
            Some(self.json(&format!("pipeline show {show}"))).filter(&condition)
        })
    }
}

#[track_caller]
pub fn parse(output: CommandOutput) -> Json {
    assert_eq!(output.code, Some(0), "{output:?}");
    serde_json::from_str(&output.out).expect("stdout is JSON")
}

/// One text field of each of the partitions in a response.
pub fn of_partitions<'a>(response: &'a Json, field: &str) -> Vec<&'a str> {
    let partitions = response["partitions"].as_array().expect("a list");
    partitions
        .iter()
        .map(|partition| partition[field].as_str().expect("a text"))
        .collect()
}
