//! GPUs in containers, with real engines and stand-in devices.

use std::fs;
use std::path::PathBuf;

use serde_json::json;

use crate::container_hosts::Host;
use crate::support::assertions::assert_success;
use crate::support::project::{RunningCommand, TestProject};

const CDI_DIRECTORY: &str = "/var/run/cdi";

/// `first` holds the first device until `second` has run.
const STEPS: &str = r#"
steps:
  first:
    container: false
    resources: {cpus: 0.1, gpus: 1}
    command: touch held; until [ -e done ]; do sleep 0.01; done
  none:
    resources: {cpus: 0.5}
    command: until [ -e held ]; do sleep 0.01; done; echo /dev/stand-in* > none
  second:
    needs: [none]
    resources: {cpus: 0.5, gpus: 0.5, memory: 200MB}
    command: echo $CUDA_VISIBLE_DEVICES /dev/stand-in* > second
  done:
    needs: [second]
    container: false
    resources: {cpus: 0.1}
    command: touch done
fail_fast: true
"#;

/// A `PATH` on which Docker finds a stand-in for NVIDIA's hook.
pub fn path_with_hook() -> String {
    let path = std::env::var("PATH").expect("PATH is set");
    format!(
        "{}/../system/container_gpus:{path}",
        env!("CARGO_MANIFEST_DIR")
    )
}

/// Two CDI devices, which appear as `/dev/stand-in-N`. They are removed on drop.
pub struct StandIns {
    pub names: [String; 2],
    file: PathBuf,
}

impl StandIns {
    pub fn new(test: &str) -> StandIns {
        let prefix = format!("GPU-{test}-{}", std::process::id());
        let names = [0, 1].map(|number| format!("{prefix}-{number}"));
        let devices = [0, 1].map(|number| {
            let mount = json!({
                "hostPath": "/dev/zero",
                "containerPath": format!("/dev/stand-in-{number}"),
                "options": ["bind"],
            });
            json!({"name": names[number], "containerEdits": {"mounts": [mount]}})
        });
        let spec = json!({"cdiVersion": "0.5.0", "kind": "nvidia.com/gpu", "devices": devices});

        let file = PathBuf::from(format!("{CDI_DIRECTORY}/{prefix}.json"));
        fs::create_dir_all(CDI_DIRECTORY).expect("the test runs as root");
        fs::write(&file, spec.to_string()).expect("the test runs as root");
        StandIns { names, file }
    }

    /// What a container sees whose step is granted the second device.
    fn second_as_seen_on(&self, host: &Host) -> String {
        let project = TestProject::with(&format!("container: {}{STEPS}", host.image));
        let mut command = host.command(&project, &["run"]);
        command.env("CUDA_VISIBLE_DEVICES", self.names.join(","));
        assert_success(RunningCommand::start(command).wait());
        assert_eq!(project.read("none"), "/dev/stand-in*\n");
        project.read("second")
    }
}

impl Drop for StandIns {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.file);
    }
}

#[test]
fn docker_gives_a_container_its_gpu_as_number_zero() {
    let seen = StandIns::new("docker").second_as_seen_on(&Host::docker());
    assert_eq!(seen, "0 /dev/stand-in-1\n");
}

#[test]
fn podman_gives_a_container_its_gpu_as_number_zero() {
    let gpus = StandIns::new("podman");
    for start in [Host::rootful_podman, Host::rootless_podman] {
        assert_eq!(gpus.second_as_seen_on(&start()), "0 /dev/stand-in-1\n");
    }
}

#[test]
fn apptainer_keeps_the_name_that_a_gpu_has_on_the_host() {
    let gpus = StandIns::new("apptainer");
    let seen = gpus.second_as_seen_on(&Host::apptainer());
    assert!(seen.starts_with(&gpus.names[1]), "{seen}");
}
