//! The services of systemd: what the daemons tell it, and the unit files that start them.

use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::Command;

use crate::support::cluster::{Cluster, WAITS};
use crate::support::project::{TestProject, until};
use crate::support::strace::skip;

/// The program as the unit files name it.
const PROGRAM: &str = "/usr/bin/dagmar";

/// Collects messages until one of them contains `wanted`.
fn heard(manager: &UnixDatagram, wanted: &str) -> String {
    let mut all = String::new();
    let mut message = [0; 4096];
    until(&format!("systemd is told {wanted}"), || {
        if let Ok(length) = manager.recv(&mut message) {
            all.push_str(&String::from_utf8_lossy(&message[..length]));
        }
        all.contains(wanted).then_some(())
    });
    all
}

#[test]
fn systemd_is_told_when_a_daemon_is_ready_and_when_it_stops() {
    let project = TestProject::new();
    let socket = |name: &str| {
        let socket = UnixDatagram::bind(project.path(name)).expect("the room takes sockets");
        socket.set_nonblocking(true).expect("any socket can do that");
        socket
    };
    let start = |name: &str, arguments: &[&str]| {
        let mut command = project.command(arguments);
        command.env("NOTIFY_SOCKET", project.path(name));
        command.spawn().expect("the program starts")
    };
    let (over, under) = (socket("over"), socket("under"));
    let mut coordinator = start("over", &["coordinator", "--data", "c", "--listen", "127.0.0.1:0"]);
    heard(&over, "READY=1");
    let address = project.read("c/address");
    assert!(std::net::TcpStream::connect(address.trim()).is_ok(), "ready means that it listens");
    let token = ["--token-file", "c/token"];
    let join = ["worker", "--data", "w", "--join", address.trim()];
    let mut worker = start("under", &[&join[..], &token].concat());
    heard(&under, &format!("STATUS=works for {}", address.trim()));
    for (daemon, manager) in [(&mut worker, &under), (&mut coordinator, &over)] {
        crate::support::project::signal(daemon.id(), rustix::process::Signal::TERM);
        heard(manager, "STOPPING=1");
        assert!(daemon.wait().is_ok_and(|status| status.success()));
    }
}

/// `systemd-analyze` exits with 0 on unknown keys, so any line that it prints is a fault.
#[test]
fn unit_files_have_no_fault() {
    let project = TestProject::new();
    let units = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/systemd");
    for name in ["dagmar-coordinator.service", "dagmar-worker.service"] {
        let text = std::fs::read_to_string(units.join(name)).expect("the unit is there");
        let start = format!("ExecStart={PROGRAM} ");
        assert!(text.contains(&start), "{name} starts {PROGRAM}");
        let here = format!("ExecStart={} ", env!("CARGO_BIN_EXE_test-dagmar"));
        project.write(name, &text.replace(&start, &here));
        let mut check = Command::new("systemd-analyze");
        let Ok(said) = check.arg("verify").arg(project.path(name)).output() else {
            return skip("a test of unit files: no systemd-analyze; install systemd");
        };
        let said = [said.stdout, said.stderr].concat();
        assert_eq!(String::from_utf8_lossy(&said), "", "{name}");
    }
}

/// `tests/deploy` runs these files on real hosts, and needs root and many tools for that.
#[test]
fn shipped_workers_run_steps_as_a_separate_user() {
    let deploy = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy");
    let read = |name: &str| std::fs::read_to_string(deploy.join(name)).expect("the file is there");
    let unit = read("systemd/dagmar-worker.service");
    assert!(unit.contains(" --task-user dagmar-task ") && !unit.contains("\nUser="), "{unit}");
    assert!(read("systemd/dagmar.sysusers").contains("\nu dagmar-task "));
    let role = read("ansible/roles/dagmar/tasks/worker.yml");
    assert!(role.contains("dagmar_user: dagmar-task") && role.contains("owner: root"), "{role}");
}

/// The body of an HTTP answer behind its status.
fn get(address: &str, path: &str, token: &str) -> (String, String) {
    use std::io::{Read, Write};
    let mut stream = std::net::TcpStream::connect(address).expect("the coordinator listens");
    let authorization = format!("Authorization: Bearer {token}\r\n");
    write!(stream, "GET {path} HTTP/1.1\r\nHost: here\r\nConnection: close\r\n{authorization}\r\n")
        .expect("the coordinator reads");
    let mut answer = String::new();
    stream.read_to_string(&mut answer).expect("the coordinator answers");
    let (head, body) = answer.split_once("\r\n\r\n").expect("an answer has a head");
    (head.lines().next().unwrap_or_default().to_owned(), body.to_owned())
}

#[test]
fn a_monitoring_system_sees_what_the_cluster_does() {
    let cluster = Cluster::with("steps:\n  one: {command: exit 0}\n  two: {command: exit 1}\n");
    let token = cluster.project.read("c/token");
    let get = |path, token| get(&cluster.address, path, token);
    for path in ["/livez", "/readyz"] {
        let (status, body) = get(path, "none");
        assert!(status.ends_with("200 OK") && body.contains("ok"), "{path}: {status} {body}");
    }
    assert!(get("/metrics", "none").0.contains("403"));
    assert_eq!(cluster.dagmar(&["run"]).code, Some(1));
    let (_, figures) = get("/metrics", token.trim());
    for line in [
        "dagmar_ready 1",
        "dagmar_runs 0",
        "dagmar_workers{state=\"connected\"} 1",
        "# TYPE dagmar_queue_steps gauge",
        "dagmar_runs_ended_total{state=\"failed\"} 1",
        "dagmar_steps_ended_total{state=\"succeeded\"} 1",
        "dagmar_steps_ended_total{state=\"failed\"} 1",
        "dagmar_log_write_seconds_bucket{le=\"+Inf\"}",
    ] {
        assert!(figures.lines().any(|one| one.starts_with(line)), "no `{line}` in:\n{figures}");
    }
}

/// A small disk on a directory, for as long as this lives.
pub struct SmallDisk(std::path::PathBuf);

impl SmallDisk {
    pub fn on(directory: std::path::PathBuf, megabytes: u32) -> Option<SmallDisk> {
        std::fs::create_dir(&directory).expect("the room can be written");
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", &format!("size={megabytes}m"), "tmpfs"]).arg(&directory);
        let mounted = mount.output().is_ok_and(|done| done.status.success());
        mounted.then_some(SmallDisk(directory))
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Lazily, since a coordinator may still run after a failed test.
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

#[test]
fn a_coordinator_with_a_full_disk_refuses_new_runs_and_takes_results() {
    let project = TestProject::with(WAITS);
    let Some(disk) = SmallDisk::on(project.path("c"), 64) else {
        return skip("a test of full disks, since no disk can be mounted; run it as root");
    };
    let cluster = Cluster::within(project);
    let project = &cluster.project;
    let place = format!("room={}", project.path("").display());
    let submit = |run| cluster.dagmar(&["run", "--run-id", run, "--detach", "-p", &place]);
    assert_eq!(submit("r").code, Some(0));
    until("the second step runs", || (project.read("ran") == "two\n").then_some(()));
    std::fs::write(project.path("c/filler"), vec![1; 58 << 20]).expect("there is room");
    let refused = submit("s");
    assert!(refused.code != Some(0) && refused.err.contains("disk is nearly full"), "{refused:?}");
    project.write("go", "");
    assert_eq!(cluster.dagmar(&["logs", "-f", "r"]).code, Some(0));
    assert!(cluster.dagmar(&["show", "r"]).out.contains("✓ done"));
    project.remove("c/filler");
    assert_eq!(submit("s").code, Some(0));
    drop(disk);
}
