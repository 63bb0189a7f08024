//! A replicated cluster of three coordinators.

use std::fs;
use std::net::TcpStream;

use rustix::process::Signal;
use serde_json::Value as Json;

use super::project::{CommandOutput, RunningCommand, TestProject, signal, wait_until};

/// The files that installers copy to each host.
pub const PROVISIONED_FILES: [&str; 3] = ["authority.pem", "authority.key", "token"];

/// A cluster in the directory `d`, started with `dagmar dev` and stopped on drop.
pub struct DevCluster {
    pub project: TestProject,
}

impl DevCluster {
    pub fn with(pipeline: &str) -> DevCluster {
        let cluster = DevCluster {
            project: TestProject::with(pipeline),
        };
        let ready = cluster.dev(&["--nodes", "3", "--detach"]);
        assert!(ready.contains("3 coordinators, 1 worker"), "{ready}");
        cluster
    }

    pub fn dev(&self, arguments: &[&str]) -> String {
        let output = self
            .project
            .dagmar(&[&["dev"], arguments, &["--data", "d"]].concat());
        assert_eq!(output.code, Some(0), "{arguments:?}: {output:?}");
        output.out
    }

    pub fn description(&self) -> Json {
        serde_json::from_str(&self.project.read("d/cluster.json")).expect("it is JSON")
    }

    /// Address and process of a coordinator.
    pub fn coordinator(&self, name: &str) -> (String, u32) {
        let cluster = self.description();
        let all = cluster["coordinators"].as_array().expect("a list");
        let found = all
            .iter()
            .find(|coordinator| coordinator["name"] == name)
            .expect("it exists");
        let pid = found["pid"].as_u64().and_then(|pid| pid.try_into().ok());
        (
            found["address"].as_str().expect("a text").to_owned(),
            pid.expect("a number"),
        )
    }

    pub fn arguments<'a>(arguments: &[&'a str], on: &'a str) -> Vec<&'a str> {
        [
            arguments,
            &["--on", on, "--token-file", "d/coordinator-1/token"],
        ]
        .concat()
    }

    /// Runs a command that is given only one coordinator address.
    pub fn dagmar(&self, arguments: &[&str], on: &str) -> CommandOutput {
        self.project.dagmar(&DevCluster::arguments(arguments, on))
    }

    #[allow(dead_code, reason = "the tour uses it")]
    pub fn start(&self, arguments: &[&str], on: &str) -> RunningCommand {
        self.project.start(&DevCluster::arguments(arguments, on))
    }

    /// Kills a coordinator and wipes its disk.
    pub fn destroy(&self, name: &str) {
        signal(self.coordinator(name).1, Signal::KILL);
        self.wipe(name);
    }

    /// Wipes a coordinator's disk once it has exited. The provisioned keys stay.
    pub fn wipe(&self, name: &str) {
        let (address, pid) = self.coordinator(name);
        // A failing process closes its port before it exits, and a killed one afterwards.
        wait_until("it has exited", || {
            fs::read(format!("/proc/{pid}/cmdline"))
                .unwrap_or_default()
                .is_empty()
                .then_some(())
        });
        wait_until("its port is closed", || TcpStream::connect(&address).err());
        let data_dir = format!("d/{name}");
        for name in self.project.list(&data_dir) {
            let path = self.project.path(&data_dir).join(&name);
            let removed = match path.is_dir() {
                true => fs::remove_dir_all(path),
                false if PROVISIONED_FILES.contains(&&*name) => Ok(()),
                false => fs::remove_file(path),
            };
            removed.expect("it is ours");
        }
    }

    /// Creates the directory of another coordinator, with the cluster's certificate authority.
    pub fn provision(&self, data_dir: &str) {
        fs::create_dir_all(self.project.path(data_dir)).expect("the directory is writable");
        for name in &PROVISIONED_FILES[..2] {
            let from = self.project.path("d/coordinator-1").join(name);
            fs::copy(from, self.project.path(data_dir).join(name)).expect("it exists");
        }
    }

    /// Waits until all coordinators are reachable voters.
    pub fn wait_for_voters(&self, on: &str) {
        wait_until("three coordinators have a vote", || {
            let output = self.dagmar(&["cluster", "members", "-o", "json"], on);
            let members: Vec<Json> = serde_json::from_str(&output.out).ok()?;
            let is_healthy =
                |member: &Json| member["role"] != "learner" && member["reachable"] == true;
            (members.len() == 3 && members.iter().all(is_healthy)).then_some(())
        });
    }
}

impl Drop for DevCluster {
    fn drop(&mut self) {
        self.project.dagmar(&["dev", "stop", "--data", "d"]);
    }
}
