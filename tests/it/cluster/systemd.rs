//! systemd integration: the daemons' notifications, and the unit files that start them.

use std::os::unix::net::UnixDatagram;
use std::path::Path;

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
        socket
            .set_nonblocking(true)
            .expect("any socket can do that");
        socket
    };

    let start = |name: &str, arguments: &[&str]| {
        let mut command = project.command(arguments);
        command.env("NOTIFY_SOCKET", project.path(name));
        command.spawn().expect("the program starts")
    };

    let coordinator_socket = socket("over");
    let worker_socket = socket("under");
    let mut coordinator = start(
        "over",
        &["coordinator", "--data", "c", "--listen", "127.0.0.1:0"],
    );
    wait_for_notification(&coordinator_socket, "READY=1");
    let address = project.read("c/address");
    assert!(
        std::net::TcpStream::connect(address.trim()).is_ok(),
        "ready means that it listens"
    );

    let token = ["--token-file", "c/token"];
    let join = ["worker", "--data", "w", "--join", address.trim()];
    let mut worker = start("under", &[&join[..], &token].concat());
    wait_for_notification(
        &worker_socket,
        &format!("STATUS=connected to {}", address.trim()),
    );
    for (daemon, manager) in [
        (&mut worker, &worker_socket),
        (&mut coordinator, &coordinator_socket),
    ] {
        crate::support::project::signal(daemon.id(), rustix::process::Signal::TERM);
        wait_for_notification(manager, "STOPPING=1");
        assert!(daemon.wait().is_ok_and(|status| status.success()));
    }
}

/// `tests/deploy` runs these files on real hosts, and needs root and many tools for that.
#[test]
fn shipped_workers_run_steps_as_a_separate_user() {
    let deploy = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../deploy");
    let read = |name: &str| std::fs::read_to_string(deploy.join(name)).expect("the file exists");
    let unit = read("systemd/dagmar-worker.service");
    assert!(
        unit.contains(" --task-user dagmar-task ") && !unit.contains("\nUser="),
        "{unit}"
    );
    assert!(read("systemd/dagmar.sysusers").contains("\nu dagmar-task "));

    let role = read("ansible/roles/dagmar/tasks/worker.yml");
    assert!(
        role.contains("dagmar_user: dagmar-task") && role.contains("owner: root"),
        "{role}"
    );
}
