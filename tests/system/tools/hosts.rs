//! Two test machines: network namespaces joined by a veth pair. Needs root and iproute2.

use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

use crate::support::project::{CommandOutput, RunningCommand, TestProject};
use crate::tools::require;

/// The address of the first machine, as the second sees it.
pub const FIRST: &str = "10.77.0.1";

const SECOND: &str = "10.77.0.2";

/// The machines. They share a file system; each has its own home directory in the project.
pub struct Hosts {
    names: [String; 2],
}

impl Hosts {
    pub fn new() -> Hosts {
        static PAIRS: AtomicU32 = AtomicU32::new(0);
        let pair = PAIRS.fetch_add(1, Ordering::Relaxed);
        let names = ["a", "b"].map(|side| format!("dagmar-{}-{pair}{side}", std::process::id()));
        let hosts = Hosts { names };
        let [a, b] = &hosts.names;
        let is_created = ip(&["netns", "add", a])
            && ip(&["netns", "add", b])
            && ip(&[
                "-n", a, "link", "add", "eth0", "type", "veth", "peer", "eth0", "netns", b,
            ]);
        let configure = |name: &str, own: &str, other: &str| {
            ip(&["-n", name, "link", "set", "lo", "up"])
                && ip(&[
                    "-n",
                    name,
                    "addr",
                    "add",
                    &format!("{own}/24"),
                    "dev",
                    "eth0",
                ])
                && ip(&["-n", name, "link", "set", "eth0", "up"])
                && ip(&["-n", name, "route", "add", "default", "via", other])
        };

        let is_ready = is_created && configure(a, FIRST, SECOND) && configure(b, SECOND, FIRST);
        require(is_ready, "root and iproute2, for network namespaces");
        hosts
    }

    /// Starts a shell command on the first or the second machine, with `dagmar` available.
    pub fn start(&self, project: &TestProject, host: usize, line: &str) -> RunningCommand {
        let home = project.path(&format!("home-{host}"));
        std::fs::create_dir_all(&home).expect("the directory is writable");
        let program = env!("CARGO_BIN_EXE_test-dagmar");
        let line = format!("dagmar() {{ {program} \"$@\"; }}\n{line}");
        let mut command = Command::new("ip");
        command
            .args(["netns", "exec", &self.names[host], "sh", "-c", &line])
            .current_dir(project.path(""))
            .env_remove("DAGMAR_LOG")
            .env("HOME", &home)
            .env("XDG_CONFIG_HOME", &home)
            .env("XDG_RUNTIME_DIR", &home)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        RunningCommand::start(command)
    }

    pub fn run(&self, project: &TestProject, host: usize, line: &str) -> CommandOutput {
        self.start(project, host, line).wait()
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        for name in &self.names {
            ip(&["netns", "del", name]);
        }
    }
}

fn ip(arguments: &[&str]) -> bool {
    let output = Command::new("ip")
        .args(arguments)
        .stderr(Stdio::null())
        .status();
    output.is_ok_and(|status| status.success())
}
