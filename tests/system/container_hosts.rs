//! Each container engine, as a user who is not root has it.

use std::fs::{self, File};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

use rustix::process::Signal;

use crate::containers::{Engine, ROOT_FILE_SYSTEM};
use crate::support::isolation::set_mode;
use crate::support::project::{RunningCommand, TestProject, signal, wait_until};
use crate::tools::{require_program, require_root};

/// The ID of the user and the group `daemon`, which the image does not have.
const USER: u32 = 1;

/// Settings that also work on a machine without systemd, and with few privileges.
const PODMAN_SETTINGS: &str = r#"
[containers]
default_ulimits = ["nofile=1024:1024", "nproc=4096:4096"]
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "none"
"#;

/// An engine with one image, which is stopped on drop.
pub struct Host {
    pub image: String,
    files: TestProject,
    docker: Option<Engine>,
    podman: Option<Child>,
}

impl Host {
    fn new() -> Host {
        require_root();
        let files = TestProject::new();
        // The build directory may be closed to others.
        fs::copy(env!("CARGO_BIN_EXE_test-dagmar"), files.path("dagmar")).expect("it is writable");
        give_to_user(&files);
        Host {
            image: "tools:1".to_owned(),
            files,
            docker: None,
            podman: None,
        }
    }

    pub fn docker() -> Host {
        let mut host = Host::new();
        let engine = Engine::start();
        set_mode(&engine.project.path(""), 0o755);
        let socket = engine.project.path("socket");
        host.sh(&format!(
            "ln -s {} socket; chown {USER} socket",
            socket.display()
        ));
        host.docker = Some(engine);
        host
    }

    pub fn rootful_podman() -> Host {
        Host::podman(0)
    }

    pub fn rootless_podman() -> Host {
        Host::podman(USER)
    }

    fn podman(owner: u32) -> Host {
        require_program("podman", "podman");
        let mut host = Host::new();
        let files = &host.files;
        files.write("containers.conf", PODMAN_SETTINGS);
        let mut command = Command::new("podman");
        for name in ["root", "runroot", "tmpdir"] {
            command
                .arg(format!("--{name}"))
                .arg(files.path(&format!("p{name}")));
        }
        command
            .args(["--storage-driver=vfs", "system", "service", "--time=0"])
            .arg(host.address())
            .env_clear()
            .env("PATH", "/usr/sbin:/usr/bin")
            .env("CONTAINERS_CONF", files.path("containers.conf"))
            .env("HOME", files.path(""))
            .env("XDG_RUNTIME_DIR", files.path(""))
            .current_dir(files.path(""))
            .uid(owner)
            .gid(owner)
            .stdout(Stdio::null())
            .stderr(File::create(files.path("log")).expect("it is writable"));
        host.podman = Some(command.spawn().expect("podman starts"));

        wait_until("Podman listens", || {
            UnixStream::connect(files.path("socket")).ok()
        });
        host.sh(&format!(
            "{ROOT_FILE_SYSTEM}tar -C root -c . | docker import - tools:1; chown {USER} socket"
        ));
        host
    }

    pub fn apptainer() -> Host {
        require_program("apptainer", "apptainer");
        let mut host = Host::new();
        // Apptainer adds its user only to account files that exist.
        host.sh(&format!(
            "{ROOT_FILE_SYSTEM}mkdir root/etc; touch root/etc/passwd root/etc/group
             apptainer build tools.sif root"
        ));
        host.image = host.files.path("tools.sif").display().to_string();
        host
    }

    /// The value of `DOCKER_HOST`.
    fn address(&self) -> String {
        format!("unix://{}", self.files.path("socket").display())
    }

    /// Runs a script as root, with this engine.
    pub fn sh(&self, script: &str) {
        let output = Command::new("sh")
            .args(["-ec", script])
            .current_dir(self.files.path(""))
            .env("DOCKER_HOST", self.address())
            .output()
            .expect("sh starts");
        assert!(
            output.status.success(),
            "{output:?} {}",
            self.files.read("log")
        );
    }

    /// Gives the project to the user, and returns a command of that user.
    pub fn command(&self, project: &TestProject, arguments: &[&str]) -> Command {
        give_to_user(project);
        let mut command = Command::new(self.files.path("dagmar"));
        command
            .args(arguments)
            .current_dir(project.path(""))
            .env_clear()
            .env("PATH", std::env::var_os("PATH").expect("PATH is set"))
            .env("HOME", self.files.path(""))
            // The user may have no access to /dev/fuse.
            .env("APPTAINER_UNSQUASH", "true")
            .env("DOCKER_HOST", self.address())
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .uid(USER)
            .gid(USER);
        command
    }

    pub fn dagmar(&self, project: &TestProject, arguments: &[&str]) -> RunningCommand {
        RunningCommand::start(self.command(project, arguments))
    }
}

fn give_to_user(project: &TestProject) {
    for entry in walkdir::WalkDir::new(project.path(""))
        .into_iter()
        .flatten()
    {
        // A running step may have removed the file.
        let _ = std::os::unix::fs::lchown(entry.path(), Some(USER), Some(USER));
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        if let Some(podman) = &mut self.podman {
            signal(podman.id(), Signal::TERM);
            let _ = podman.wait();
        }
        // Rootless Podman keeps its user namespace in a process. The path depends on its version.
        for file in ["ptmpdir/pause.pid", "libpod/tmp/pause.pid"] {
            if let Ok(pid) = self.files.read(file).parse() {
                signal(pid, Signal::KILL);
            }
        }
    }
}
