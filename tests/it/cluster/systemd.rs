//! systemd integration: the daemons' notifications, and the unit files that start them.

use std::os::unix::net::UnixDatagram;
use std::path::Path;

use crate::support::cluster::Cluster;
use crate::support::project::{TestProject, wait_until};

/// Collects messages until one of them contains `expected`.
fn wait_for_notification(manager: &UnixDatagram, expected: &str) -> String {
    let mut received = String::new();
    let mut message = [0; 4096];
    wait_until(&format!("systemd receives {expected}"), || {
        if let Ok(length) = manager.recv(&mut message) {
            received.push_str(&String::from_utf8_lossy(&message[..length]));
        }
        received.contains(expected).then_some(())
    });
    received
}

#[test]
fn systemd_is_notified_when_a_daemon_is_ready_and_when_it_stops() {
    let project = TestProject::new();
    let socket = |name: &str| {
        let socket = UnixDatagram::bind(project.path(name)).expect("the socket binds");
        socket.set_nonblocking(true).expect("any socket can do that");
        socket
    };
    let start = |name: &str, arguments: &[&str]| {
        let mut command = project.command(arguments);
        command.env("NOTIFY_SOCKET", project.path(name));
        command.spawn().expect("the program starts")
    };
    let (coordinator_socket, worker_socket) = (socket("over"), socket("under"));
    let mut coordinator = start("over", &["coordinator", "--data", "c", "--listen", "127.0.0.1:0"]);
    wait_for_notification(&coordinator_socket, "READY=1");
    let address = project.read("c/address");
    assert!(std::net::TcpStream::connect(address.trim()).is_ok(), "ready means that it listens");
    let token = ["--token-file", "c/token"];
    let join = ["worker", "--data", "w", "--join", address.trim()];
    let mut worker = start("under", &[&join[..], &token].concat());
    wait_for_notification(&worker_socket, &format!("STATUS=connected to {}", address.trim()));
    for (daemon, manager) in
        [(&mut worker, &worker_socket), (&mut coordinator, &coordinator_socket)]
    {
        crate::support::project::signal(daemon.id(), rustix::process::Signal::TERM);
        wait_for_notification(manager, "STOPPING=1");
        assert!(daemon.wait().is_ok_and(|status| status.success()));
    }
}

/// `tests/deploy` runs these files on real hosts, and needs root and many tools for that.
#[test]
fn shipped_workers_run_steps_as_a_separate_user() {
    let deploy = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy");
    let read = |name: &str| std::fs::read_to_string(deploy.join(name)).expect("the file exists");
    let unit = read("systemd/dagmar-worker.service");
    assert!(unit.contains(" --task-user dagmar-task ") && !unit.contains("\nUser="), "{unit}");
    assert!(read("systemd/dagmar.sysusers").contains("\nu dagmar-task "));
    let role = read("ansible/roles/dagmar/tasks/worker.yml");
    assert!(role.contains("dagmar_user: dagmar-task") && role.contains("owner: root"), "{role}");
}

/// Returns the status and the body of an HTTP response.
fn get(address: &str, path: &str, token: &str) -> (String, String) {
    use std::io::{Read, Write};
    let mut stream = std::net::TcpStream::connect(address).expect("the coordinator listens");
    let authorization = format!("Authorization: Bearer {token}\r\n");
    write!(stream, "GET {path} HTTP/1.1\r\nHost: here\r\nConnection: close\r\n{authorization}\r\n")
        .expect("the coordinator reads");
    let mut response = String::new();
    stream.read_to_string(&mut response).expect("the coordinator answers");
    let (head, body) = response.split_once("\r\n\r\n").expect("an answer has a head");
    (head.lines().next().unwrap_or_default().to_owned(), body.to_owned())
}

#[test]
fn monitoring_endpoints_reflect_cluster_activity() {
    let cluster = Cluster::with("steps:\n  one: {command: exit 0}\n  two: {command: exit 1}\n");
    let token = cluster.project.read("c/token");
    let get = |path, token| get(&cluster.address, path, token);
    for path in ["/livez", "/readyz"] {
        let (status, body) = get(path, "none");
        assert!(status.ends_with("200 OK") && body.contains("ok"), "{path}: {status} {body}");
    }
    assert!(get("/metrics", "none").0.contains("403"));
    assert_eq!(cluster.dagmar(&["run"]).code, Some(1));
    let (_, metrics) = get("/metrics", token.trim());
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
        assert!(
            metrics.lines().any(|metric| metric.starts_with(line)),
            "no `{line}` in:\n{metrics}"
        );
    }
}
