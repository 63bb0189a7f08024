//! A replicated cluster of three coordinators.

use std::fs;

use rustix::process::Signal;
use serde_json::Value as Json;

use super::project::{CommandOutput, RunningCommand, TestProject, signal, until};

/// The files that installers copy to each host.
pub const KEYS: [&str; 3] = ["authority.pem", "authority.key", "token"];

/// A cluster in the directory `d`, started with `dagmar dev` and stopped on drop.
pub struct DevCluster {
    pub project: TestProject,
}

impl DevCluster {
    pub fn with(pipeline: &str) -> DevCluster {
        let three = DevCluster { project: TestProject::with(pipeline) };
        let ready = three.dev(&["--nodes", "3", "--detach"]);
        assert!(ready.contains("3 coordinators, 1 worker"), "{ready}");
        three
    }

    pub fn dev(&self, arguments: &[&str]) -> String {
        let said = self.project.dagmar(&[&["dev"], arguments, &["--data", "d"]].concat());
        assert_eq!(said.code, Some(0), "{arguments:?}: {said:?}");
        said.out
    }

    pub fn cluster(&self) -> Json {
        serde_json::from_str(&self.project.read("d/cluster.json")).expect("it is JSON")
    }

    /// Address and process of a coordinator.
    pub fn coordinator(&self, name: &str) -> (String, u32) {
        let cluster = self.cluster();
        let all = cluster["coordinators"].as_array().expect("a list");
        let found = all.iter().find(|it| it["name"] == name).expect("it is there");
        let pid = found["pid"].as_u64().and_then(|pid| pid.try_into().ok());
        (found["address"].as_str().expect("a text").to_owned(), pid.expect("a number"))
    }

    pub fn arguments<'a>(arguments: &[&'a str], on: &'a str) -> Vec<&'a str> {
        [arguments, &["--on", on, "--token-file", "d/coordinator-1/token"]].concat()
    }

    /// Runs a command that is given only one coordinator address.
    pub fn dagmar(&self, arguments: &[&str], on: &str) -> CommandOutput {
        self.project.dagmar(&DevCluster::arguments(arguments, on))
    }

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
        let (address, _) = self.coordinator(name);
        until("it is gone", || std::net::TcpStream::connect(&address).is_err().then_some(()));
        let home = format!("d/{name}");
        for name in self.project.names(&home) {
            let path = self.project.path(&home).join(&name);
            let removed = match path.is_dir() {
                true => fs::remove_dir_all(path),
                false if KEYS.contains(&&*name) => Ok(()),
                false => fs::remove_file(path),
            };
            removed.expect("it is ours");
        }
    }

    /// Creates the directory of another coordinator, with the cluster's certificate authority.
    pub fn set_up(&self, home: &str) {
        fs::create_dir_all(self.project.path(home)).expect("there is room");
        for name in &KEYS[..2] {
            let from = self.project.path("d/coordinator-1").join(name);
            fs::copy(from, self.project.path(home).join(name)).expect("it is there");
        }
    }

    /// Waits until all coordinators are reachable voters.
    pub fn until_all_voters(&self, on: &str) {
        until("three coordinators have a vote", || {
            let said = self.dagmar(&["cluster", "members", "-o", "json"], on);
            let members: Vec<Json> = serde_json::from_str(&said.out).ok()?;
            let is_well = |it: &Json| it["role"] != "learner" && it["reachable"] == true;
            (members.len() == 3 && members.iter().all(is_well)).then_some(())
        });
    }
}

impl Drop for DevCluster {
    fn drop(&mut self) {
        self.project.dagmar(&["dev", "stop", "--data", "d"]);
    }
}
